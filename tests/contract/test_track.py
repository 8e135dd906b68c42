"""`decodiloco track` against a real server and the real trackers, all offline."""

import asyncio
import json
import subprocess
import sys
from contextlib import closing, contextmanager
from importlib.util import find_spec

import pytest

from decodiloco.connect.archive import encode_archive_segment
from decodiloco.monitor.track.follower import TrackerThread
from decodiloco.monitor.track.points import PointFold
from decodiloco.monitor.track.tracker import locked_cursor
from decodiloco.store.backends.open_store import open_store
from streams.chain import Chain
from streams.errors import TransientError
from streams.nats.server import NatsServer
from tests.contract.ports import new_run, until, write_tape
from tests.contract.secured_run import secured_run
from tests.contract.tracker_readers import read_tensorboard
from tests.support.builders import evaluated
from tests.support.sample_run import SampleRun

pytestmark = pytest.mark.long

LIMIT_SECONDS = 120


class Tracked:
    """A closed run that ends with a late evaluation and that of its last step."""

    def __init__(self, root):
        self.root = root
        self.run = run = SampleRun(open_store((root / "store").as_uri()), name=new_run()).play()
        run.write(evaluated(3.5, step=2))
        run.write(evaluated(2.5, step=run.state.step))
        self.points = list(filter(None, map(PointFold(run.opening).apply, run.tape)))
        self._published = 0

    def publish(self, server, point=-1):
        """Extends the server's tape up to a point, and returns the run's address."""
        after, self._published = self._published, self.points[point].position
        write_tape(server.url, self.run.name, self.run.tape[after : self._published])
        return f"{server.url}/{self.run.name}"

    def archive(self):
        key, payload = encode_archive_segment(Chain(self.run.name), self.run.tape)
        self.run.store.put(key, [payload])

    def folder(self, to="tensorboard"):
        return self.root / to / f"{self.run.name}-{self.run.tape[0].digest.hex()[:8]}"

    def command(self, place, to="tensorboard"):
        return ["decodiloco", "track", place, "--to", to, "--dir", self.root, "--json"]

    @contextmanager
    def following(self, place, to="tensorboard"):
        """A process that is killed at the end of the block."""
        command = [sys.executable, "-m", *self.command(place, to)]
        with (
            (self.root / "log").open("w") as log,
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log) as process,
        ):
            try:
                yield process
            finally:
                process.kill()

    def wait_until_sent(self, to="tensorboard"):
        wait_for_text(self.folder(to) / "cursor.json", f'"position":{self._published},')

    def check(self, values):
        """Every value is there exactly once, at its step."""
        expected = sorted((k, p.step, v) for p in self.points for k, v in p.values.items())
        assert ("held_out_loss/evaluator", 2, 3.5) in expected
        assert sorted(map(tuple, values)) == [(k, s, pytest.approx(v)) for k, s, v in expected]


def wait_for_text(path, text):
    asyncio.run(until(lambda: path.exists() and text in path.read_text(), LIMIT_SECONDS))


def result_of(process):
    stdout, _ = process.communicate(timeout=LIMIT_SECONDS)
    assert process.returncode == 0
    return json.loads(stdout.splitlines()[-1])


@pytest.fixture
def tracked(tmp_path, monkeypatch):
    for name, value in {
        "HOME": tmp_path,
        "HF_HUB_OFFLINE": 1,
        "HF_HUB_DISABLE_TELEMETRY": 1,
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "MLFLOW_TRACKING_URI": f"sqlite:///{tmp_path}/mlflow.db",
        "TRACKIO_DIR": tmp_path / "trackio-data",
        "WANDB_ERROR_REPORTING": "false",
        "WANDB_MODE": "offline",
    }.items():
        monkeypatch.setenv(name, str(value))
    return Tracked(tmp_path)


def if_installed(name):
    reason = f"{name} is not in the dev extra; install it to test it"
    return pytest.param(name, marks=pytest.mark.skipif(not find_spec(name), reason=reason))


@pytest.mark.parametrize("to", ["tensorboard", "trackio", *map(if_installed, ["mlflow", "wandb"])])
def test_a_kill_loses_and_doubles_nothing(tracked, nats_server, to):
    place, cursor = tracked.publish(nats_server, 2), tracked.folder(to) / "cursor.json"
    with tracked.following(place, to):
        tracked.wait_until_sent(to)
        older = cursor.read_bytes()
        tracked.publish(nats_server, 5)
        tracked.wait_until_sent(to)
    cursor.write_bytes(older)  # as if the kill had come between sending and saving
    tracked.publish(nats_server)

    with tracked.following(place, to) as process:
        assert result_of(process)["points"] == len(tracked.points) - (0 if to == "wandb" else 3)

    reader = [sys.executable, "-m", "tests.contract.tracker_readers", to, tracked.folder(to)]
    tracked.check(json.loads(subprocess.check_output(reader).splitlines()[-1]))


def test_it_outlasts_a_restart_of_the_server_and_waits_for_the_last_evaluation(tracked, own_server):
    with tracked.following(tracked.publish(own_server, 2)) as process:
        tracked.wait_until_sent()
        own_server.kill()
        wait_for_text(tracked.root / "log", "no server")
        server = NatsServer.start(tracked.root / "nats", int(own_server.url.rpartition(":")[2]))
        try:
            tracked.publish(server, -2)
            wait_for_text(tracked.root / "log", "waiting for its last evaluation")
            tracked.publish(server)
            assert result_of(process)["closed"]
        finally:
            server.stop()

    tracked.check(read_tensorboard(tracked.folder()))


def test_a_stop_signal_ends_it_with_a_result(tracked, nats_server):
    with tracked.following(tracked.publish(nats_server, 2)) as process:
        tracked.wait_until_sent()
        process.terminate()

        assert result_of(process).items() >= {("points", 3), ("closed", False)}


def test_a_run_without_a_server_needs_an_archive(tracked, cli, dead_address):
    config = tracked.root / "run.toml"
    config.write_text(
        f'[run]\nname = "{tracked.run.name}"\n'
        f'[here]\nnats = "nats://{dead_address}"\nstore = "{tracked.run.store.url}"\n'
    )
    code, _, stderr = cli(*tracked.command(config))
    assert code == 3 and "has no archive either" in stderr
    tracked.archive()

    sent = [json.loads(cli(*tracked.command(config)).lines[-1])["points"] for _ in range(2)]

    assert sent == [len(tracked.points), 0]
    tracked.check(read_tensorboard(tracked.folder()))


@pytest.mark.parametrize("port", [4222, 0], ids=["finished", "copied"])
def test_a_folder_whose_own_server_is_stopped_gets_no_warning(tracked, port):
    (tracked.root / "nats").mkdir()
    (tracked.root / "nats/nats-server.conf").touch()
    (tracked.root / "nats/port").write_text("4222")
    (tracked.root / "run.toml").write_text(
        f'[run]\nname = "{tracked.run.name}"\n'
        f'[here]\nnats = "nats://127.0.0.1:{port}"\nstore = "{tracked.run.store.url}"\n'
    )
    tracked.archive()

    with tracked.following(tracked.root) as process:
        assert result_of(process)["closed"]

    log = (tracked.root / "log").read_text()
    assert "reading the archive" in log
    assert '"warning"' not in log


@pytest.mark.parametrize("damage", [lambda data: data + b"torn", lambda data: data[:-9]])
def test_a_damaged_event_file_is_repaired(tracked, cli, nats_server, damage):
    assert cli(*tracked.command(tracked.publish(nats_server, 2)), "--once").code == 0
    [file] = tracked.folder().glob("events.*")
    file.write_bytes(damage(file.read_bytes()))

    assert cli(*tracked.command(tracked.publish(nats_server))).code == 0

    tracked.check(read_tensorboard(tracked.folder()))


@pytest.mark.parametrize(
    ("cursor", "error"),
    [
        ('{"position": 9, "digest": "00"}', "position 9 is not on the tape"),
        ('{"position": 9999, "digest": "00"}', "position 9999 is not on the tape"),
        ('{"posi', "is damaged"),
    ],
)
def test_a_cursor_that_does_not_fit_the_tape_is_refused(tracked, cli, nats_server, cursor, error):
    tracked.folder().mkdir(parents=True)
    (tracked.folder() / "cursor.json").write_text(cursor)

    code, _, stderr = cli(*tracked.command(tracked.publish(nats_server)))

    assert code == 1 and error in stderr


def test_an_error_of_a_tracker_is_reported_without_passwords():
    with (
        closing(TrackerThread("tensorboard")) as thread,
        pytest.raises(TransientError, match=r"tensorboard failed .ValueError.*https://host/api"),
    ):
        asyncio.run(thread.call(lambda: float("https://user:secret@host/api")))


def test_a_viewer_key_is_enough(tracked, cli, tmp_path):
    run = SampleRun(tracked.run.store, steps=4, name="auth").play()
    with secured_run(tmp_path) as secured:
        asyncio.run(secured.open())
        write_tape(secured.url("operator"), run.name, run.tape)

        output = cli(*tracked.command(secured.url("viewer").replace("?", "/auth?")))

    assert json.loads(output.lines[-1])["points"] == run.state.step


def test_a_second_follower_is_refused(tracked, cli, nats_server):
    with locked_cursor(tracked.folder()):
        code, _, stderr = cli(*tracked.command(tracked.publish(nats_server)))

    assert code == 2 and "another `decodiloco track`" in stderr


def test_a_missing_package_is_named_before_connecting(tracked, cli, closed_address, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)

    code, _, stderr = cli(*tracked.command(f"nats://{closed_address}/run", "wandb"))

    assert code == 2 and 'pip install "decodiloco[wandb]"' in stderr
