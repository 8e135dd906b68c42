"""`make compose` trains a script to its end while containers are killed, and its tape verifies.

It needs docker or podman; the images are built. Without `--full-size`, as in CI, there is one short
run.
"""

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.containers.checks import assert_clean_finish, assert_page_is_served, exit_codes
from tests.containers.cluster import append, cluster_of, give_to_user, roles
from tests.containers.engine import run_command
from tests.containers.faults import inject, killed
from tests.containers.images import EXAMPLES, copy_deploy
from tests.support.example_scripts import SAVED, assert_trained
from tests.tidy.compose import VARIABLE, compose, services

# Only against a run without end: the waits follow progress.
pytestmark = pytest.mark.timeout(3600)
TINY = "python train.py --images 1200 --epochs 1"


@pytest.fixture
def project(clone, tmp_path):
    """A user's own folder, with a space in its name."""
    folder = shutil.copytree(clone / EXAMPLES, tmp_path / "my project")
    give_to_user(folder)
    return folder


def train_through_kills(cluster, *services):
    assert_page_is_served(cluster)
    cluster.merge(2)
    for service in (*services, cluster.status()["leader"]):
        print(inject(cluster, killed, service), flush=True)
        cluster.merge(1)
    assert_clean_finish(cluster, roles(2), faults=1 + len(services))
    assert cluster.make_exit_code() == 0
    print(cluster.output[-2500:])


@pytest.mark.long
def test_a_fresh_clone_trains_the_example_through_kills(engine, clone, full_size):
    folder = clone / EXAMPLES
    user = give_to_user(folder)

    with cluster_of(engine, clone, builds=full_size) as cluster:
        if full_size:
            cluster.make()
            train_through_kills(cluster, "learner-b")
        else:
            cluster.make(COMMAND="python train.py --images 12000")
            train_through_kills(cluster)
        status = cluster.status()
        cluster.tool("replay", "state", "--merge", "1", "-o", "/project/early.safetensors")
        cluster.project.compose("exec", "-T", "learner-a", "touch", "/var/lib/decodiloco/file")

    for name in (SAVED["train.py"], "early.safetensors"):
        assert (folder / name).stat().st_uid == user
    assert (clone / "deploy/store.env").stat().st_mode & 0o777 == 0o600
    if full_size:
        assert_trained("train.py", folder, status)


@pytest.mark.long
@pytest.mark.exhaustive
def test_a_trainer_script_trains_through_kills(engine, clone, project):
    script = "train_transformers.py"
    # The script trains on the files beside argparse.py. Its validation here needs those of this
    # Python, and the image may have another release.
    library = sorted(Path(argparse.__file__).parent.glob("*.py"))
    shutil.copy(argparse.__file__, project)
    (project / "0.py").write_bytes(b"".join(map(Path.read_bytes, library)))
    (clone / "deploy/store.env").write_text("PYTHONPATH=/project\n")

    with cluster_of(engine, clone) as cluster:
        cluster.make(PROJECT=project, COMMAND=f"python {script}")
        second = subprocess.run(cluster.make_command(), capture_output=True, text=True)
        assert second.returncode and "learner-a is still training" in second.stderr
        train_through_kills(cluster, "learner-b")
        status = cluster.status()

    assert (project / SAVED[script]).stat().st_uid == project.stat().st_uid
    assert_trained(script, project, status)


@pytest.mark.long
@pytest.mark.exhaustive
def test_each_make_trains_anew_and_a_restart_does_not(engine, clone, project):
    saved = project / "my model"
    command = f"{TINY} --output '{saved.name}'"

    with cluster_of(engine, clone) as cluster:
        cluster.make(PROJECT=project, COMMAND=command, LEARNERS=1)
        assert cluster.make_exit_code() == 0
        first = cluster.tables["run"]["name"]
        saved.unlink()

        cluster.project.compose("restart", "learner-a")
        assert exit_codes(cluster, ["learner-a"]) == {"learner-a": 0}
        assert "Nothing is trained" in cluster.project.log("learner-a")
        assert not saved.exists()

        cluster.make(LEARNERS=3)
        assert_clean_finish(cluster, roles(3), faults=0)
        assert cluster.make_exit_code() == 0
        assert saved.exists()
        shown = cluster.project.compose("exec", "-T", "page", "cat", "/etc/decodiloco/run.toml")
        assert first not in shown


@pytest.mark.long
@pytest.mark.exhaustive
def test_a_failing_script_is_shown_and_continues_once_it_is_fixed(engine, clone, project):
    script = project / "train.py"
    correct = script.read_text()

    with cluster_of(engine, clone) as cluster:
        script.write_text("import missing_package\n")
        cluster.make(PROJECT=project, COMMAND=TINY, LEARNERS=1)
        assert cluster.make_exit_code() != 0
        assert "No module named 'missing_package'" in cluster.output

        script.write_text(correct.replace("loss.backward()", "loss.backwards()"))
        cluster.make()
        assert cluster.make_exit_code() != 0
        assert "no attribute 'backwards'" in cluster.output
        assert "learner-a failed with exit code" in cluster.output
        assert cluster.project.inspect("learner-a", "{{.RestartCount}}") == "0"
        print(cluster.output[-2000:])

        script.write_text(correct)
        cluster.project.compose("restart")
        assert_clean_finish(cluster, roles(1), faults=0)


@pytest.mark.long
@pytest.mark.exhaustive
def test_a_script_gets_its_requirements(engine, clone, project, images):
    (project / "needs.txt").write_text("decodiloco[hf]\niniconfig\n")
    append(project / "train.py", "import iniconfig\n")
    append(clone / "deploy/.env", f"DECODILOCO_IMAGE={images['DECODILOCO_IMAGE']}-more\n")
    download = [sys.executable, "-m", "pip", "download", "-d", "deploy/wheels", "iniconfig"]
    run_command(download, clone, 300)

    with cluster_of(engine, clone, builds=True) as cluster:
        cluster.make(PROJECT=project, COMMAND=TINY, REQUIREMENTS="needs.txt", LEARNERS=1)
        assert cluster.make_exit_code() == 0
        assert "ModuleNotFoundError" not in cluster.output


def test_the_gpu_file_reserves_gpus_for_all_that_run_the_script(engine, tmp_path):
    copy = copy_deploy(tmp_path / "deploy")
    shutil.copy(copy / "store.env.example", copy / "store.env")
    (copy / ".env").write_text("COMPOSE_FILE=compose.yaml:compose.gpu.yaml\n")

    read = yaml.safe_load(run_command([*engine.compose, "config"], copy, 60.0))["services"]

    for name in ("open", *(name for name in services() if name.startswith("learner"))):
        (device,) = read[name]["deploy"]["resources"]["reservations"]["devices"]
        assert device["capabilities"] == ["gpu"]
        assert read[name]["shm_size"]
        assert {"COMMAND", "GPU_PER_LEARNER"} <= read[name]["environment"].keys()


@pytest.mark.parametrize("left_out", [None, "object-store"])
def test_compose_accepts_the_file_with_its_public_images(engine, tmp_path, left_out):
    copy = copy_deploy(tmp_path / "deploy")
    shutil.copy(copy / "store.env.example", copy / "store.env")
    kept = {name: spec for name, spec in services().items() if name != left_out}
    if left_out:
        (copy / "compose.yaml").write_text(yaml.safe_dump({**compose(), "services": kept}))
    profiles = {name for spec in services().values() for name in spec.get("profiles", ())}
    command = [*engine.compose, "-f", "compose.yaml"]
    command += [word for name in sorted(profiles) for word in ("--profile", name)]

    read = yaml.safe_load(run_command([*command, "config"], copy, 60.0))

    public = {name: VARIABLE.sub(r"\2", spec["image"]) for name, spec in kept.items()}
    assert {name: spec["image"] for name, spec in read["services"].items()} == public
