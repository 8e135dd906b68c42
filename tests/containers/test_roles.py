"""Single containers and commands of compose.yaml, without a cluster."""

import shutil
import socket
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest

from tests.containers.engine import run_command
from tests.tidy.compose import services
from tests.tidy.programs import write_script

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]  # the first test builds the image


@pytest.fixture
def shell(engine, images, tmp_path):
    """Runs a line in our image, with two pretended GPUs and a `decodiloco` that only prints."""
    stubs = tmp_path / "stubs"
    write_script(stubs / "nvidia-smi", "echo GPU 0; echo GPU 1")
    write_script(stubs / "python", "exit ${TORCH_FINDS_NO_GPU:-0}")
    write_script(stubs / "decodiloco", 'echo "GPU=$CUDA_VISIBLE_DEVICES"; printf "<%s>" "$@"')
    options = ["--rm", "--read-only", "--network=none", f"--volume={stubs}:/stubs"]
    options += [
        f"--tmpfs={each}" for each in (*services()["open"]["tmpfs"], "/var/tmp", "/project")
    ]
    options += ["--entrypoint=bash", images["DECODILOCO_IMAGE"], "-c"]
    return lambda line: engine.run("run", *options, f"PATH=/stubs:$PATH; {line} 2>&1; echo =$?")


def test_a_role_can_write_to_its_home(shell):
    assert shell("touch ~/file") == "=0\n"


@pytest.mark.parametrize(
    ("variables", "expected", "code"),
    [
        ("LEARNERS=4 GPU_PER_LEARNER=1", "GPU=1\n", 0),
        ("LEARNERS=4 COMMAND=\"python 'a b.py'\"", "<--><python><a b.py>", 0),
        ("LEARNERS=4 GPU_PER_LEARNER=1 TORCH_FINDS_NO_GPU=1", "torch cannot use the GPU", 2),
        ("LEARNERS=3", "learner d is not needed", 0),
        ("LEARNERS=9", "LEARNERS must be 1 to 8", 2),
        ("LEARNERS=4 COMMAND='true && true'", "COMMAND must be one command", 2),
    ],
)
def test_a_learner_follows_its_variables(shell, variables, expected, code):
    output = shell(f"{variables} compose-role decodiloco learner run.toml --id d")

    assert expected in output
    assert output.endswith(f"={code}\n")


def test_the_run_is_created_with_as_many_gpus_as_a_learner_has(shell):
    variables = "LEARNERS=4 GPU_PER_LEARNER=1 COMMAND=script XDG_CACHE_HOME=/var/tmp"

    assert "GPU=0\n" in shell(f"{variables} compose-role decodiloco open run.toml")


def test_a_script_does_not_run_on_what_another_has_finished(shell):
    learner = "LEARNERS=1 compose-role decodiloco learner run.toml --id a"

    output = shell(f"COMMAND=first {learner}; COMMAND=second {learner}")

    assert "another command has finished this run" in output
    assert "<second>" not in output
    assert output.endswith("=2\n")


@pytest.mark.skipif(not shutil.which("busybox"), reason="needs busybox, as in the public images")
def test_the_health_check_passes_behind_a_proxy(tmp_path):
    check = services()["nats-1"]["healthcheck"]["test"][1:-1]
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with HTTPServer(("127.0.0.1", 0), handler) as server, socket.socket() as proxy:
        proxy.bind(("127.0.0.1", 0))  # it refuses connections
        threading.Thread(target=server.handle_request, daemon=True).start()
        variables = [f"http_proxy=http://127.0.0.1:{proxy.getsockname()[1]}", "no_proxy=127.0.0.1"]
        address = f"http://127.0.0.1:{server.server_port}/"

        run_command(["env", *variables, "busybox", *check, address], None, 60)
