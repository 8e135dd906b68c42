"""A command in a sandbox reads the user's files, and changes none of them."""

import os
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from decodiloco.launch.sandbox import folder_copy, opening, overlay

FILES = "project/out/best.pt", "project/data/old.txt", "elsewhere/last.pt"
NOBODY = 65534
OUTSIDE_WRITES = "echo > data/old.txt", "rm ../elsewhere/last.pt", "echo > $OUT"


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    for path in (tmp_path / each for each in FILES):
        path.parent.mkdir(parents=True)
        path.write_text("kept")
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("OUT", str(Path("out/best.pt").absolute()))
    for old in ("data/old.txt", "data"):
        os.utime(old, (0, 0))
    (tmp_path / "scratch").mkdir()
    yield
    assert [(tmp_path / each).read_text() for each in FILES] == ["kept"] * 3


@pytest.fixture
def _without_overlay(monkeypatch):
    monkeypatch.setattr(overlay, "MOUNTS_MAX", 0)


@contextmanager
def opened(line, notify):
    scratch = Path.cwd().with_name("scratch")
    with opening.open_sandbox(["sh", "-ec", line], time.time(), scratch, notify) as box:
        yield box


def run_in_copy(line):
    notes = []
    with opened(line, notes.append) as box:
        return box.run({}), notes


@pytest.mark.parametrize("line", [*OUTSIDE_WRITES, "mkdir $HOME/sandboxed /var/tmp/sandboxed"])
def test_a_command_writes_wherever_it_could_before(line):
    with opened(line, pytest.skip) as box:
        assert box.run({}) == 0
    assert not (Path.home() / "sandboxed").exists()


def test_a_command_has_the_users_paths_and_finds_what_the_last_one_wrote(tmp_path):
    line = f'test "$(pwd -P)" = {Path.cwd()}; echo more >> ../elsewhere/last.pt; rm -f data/*'
    with opened(line, pytest.skip) as box:
        assert [box.run({}), box.run({})] == [0, 0]
        written = {path: kept.read_text() for path, kept in box.files.written().items()}

    assert written == {tmp_path / "elsewhere/last.pt": "keptmore\nmore\n"}


@pytest.mark.parametrize("variable", ["TORCH_HOME", "HF_HOME", "HF_HUB_CACHE"])
def test_a_model_in_a_librarys_home_folder_is_protected_too(variable, tmp_path, monkeypatch):
    monkeypatch.setenv(variable, str(tmp_path / "elsewhere"))

    with opened("echo > ../elsewhere/last.pt", pytest.skip) as box:
        assert box.run({}) == 0


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid(), reason="it becomes another user")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_user_without_privileges_writes_below_the_folders_of_others(tmp_path):
    for path in tmp_path.rglob("*"):
        os.chown(path, NOBODY, NOBODY)
    for parent in (tmp_path, *tmp_path.parents[:-2]):
        parent.chmod(parent.stat().st_mode | 0o055)

    if not (child := os.fork()):
        status = 1
        try:
            os.environ["HOME"] = str(tmp_path)
            os.setgid(NOBODY)
            os.setuid(NOBODY)
            overlay.ctypes.CDLL(None).prctl(4, 1)  # dumpable, as after a login
            with opened("; ".join(OUTSIDE_WRITES), lambda _: os._exit(77)) as box:
                status = box.run({})
        finally:
            os._exit(status)

    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if status == 77:
        pytest.skip(opening.NO_OVERLAY)
    assert status == 0


@pytest.mark.usefixtures("_without_overlay")
class TestWithoutOverlay:
    def test_the_runs_files_are_copies_and_older_ones_are_links(self):
        reads = "grep -q kept out/best.pt; grep -q kept ../elsewhere/last.pt; test -L data"

        status, notes = run_in_copy(f"{reads}; echo > out/best.pt; rm -r out; echo > new; mktemp")

        assert (status, notes[0]) == (0, opening.NO_OVERLAY)
        assert not Path("new").exists()

    def test_an_absolute_argument_within_the_folder_names_the_copy(self):
        with opened(f"echo > {Path.cwd()}/out/best.pt", print) as box:
            assert box.run({}) == 0
            assert [*box.files.written()] == [Path.cwd() / "out/best.pt"]

    @pytest.mark.parametrize("line", OUTSIDE_WRITES)
    def test_a_write_outside_the_copy_is_denied(self, line):
        with opened(line, print) as box:
            if not box.files.denies_writes:
                pytest.skip(opening.NO_LANDLOCK)
            assert box.run({}) != 0

    def test_a_system_that_cannot_deny_writes_gets_a_warning(self, monkeypatch):
        monkeypatch.setattr(folder_copy, "CREATE_RULESET", 9999)

        assert run_in_copy("echo > out/best.pt") == (0, [opening.NO_OVERLAY, opening.NO_LANDLOCK])


@pytest.mark.usefixtures("_without_overlay")
def test_a_socket_in_the_temporary_folder_has_a_path_that_macos_allows(capfd):
    status, _ = run_in_copy('touch "$TMPDIR/file" && echo "$TMPDIR"')

    folder = capfd.readouterr().out.strip()
    assert status == 0 and not Path(folder).exists()
    # macOS's own has 48 characters, torch adds 34, and 104 are allowed.
    assert len(folder) - len(tempfile.gettempdir()) < 104 - 48 - 34
