"""Further learners load beside the first one, but neither download nor read half a file."""

import asyncio
import os
import shlex
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from decodiloco.launch.start_gate import StartGate
from tests.support.forked import ForkedProcess
from tests.support.process_cluster import until

JOIN = "import sys; sys.audit('decodiloco.join')"
READS = "import os; os.path.exists('data') and open('data').read()"


@pytest.fixture(autouse=True)
def _in_a_folder_with_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").write_text("rows")


def start(code, shell=False):
    """Returns whether it may start early, and how far it gets at a gate whose launcher has died.

    Such a gate ends the script where it would pause.
    """
    Path("train.py").write_text(f"{code}\nprint('loaded')\n{JOIN}\nprint('joined')")
    os.utime("train.py", (1, 1))  # the same code is the same file
    command = [sys.executable, "-u", "train.py"]
    command = ["sh", "-c", shlex.join(command)] if shell else command
    gate = StartGate(command, Path("run/logs").resolve())
    is_early = gate.shut()
    gate.open()
    Path("run/logs").mkdir(parents=True, exist_ok=True)

    def run():
        variables = os.environ | gate.variables()
        return subprocess.run(command, env=variables, capture_output=True, text=True).stdout.split()

    Path("run/logs/start.gate").touch()
    while_shut = run()
    gate.open()
    assert run()[-2:] == ["loaded", "joined"]
    return is_early, while_shut


@pytest.mark.parametrize(
    "code",
    [
        READS,
        "import pathlib; pathlib.Path('missing').exists()",
        "import os; os.makedirs('folder', exist_ok=True); os.listdir('folder')",
        "open('output', 'w').close()",
        "import os; os.system('true')",
        "import socket; socket.getaddrinfo('127.0.0.1', 1)",
        "import own_module",
    ],
)
def test_a_first_start_pauses_at_files_programs_and_connections_and_a_second_at_its_join(code):
    Path("own_module.py").write_text(READS)

    assert start(code) == (True, [])
    assert start(code) == (True, ["loaded"])


def test_imports_and_variables_keep_their_order_and_pass():
    Path("own_module.py").write_text("import os; print(os.environ['SETTING'])")
    code = "import os; os.environ['SETTING'] = 'set'; import own_module, argparse, json, pathlib"
    code += "; argparse.ArgumentParser().parse_args(); pathlib.Path(__file__).resolve()"

    assert start(code) == (True, ["set", "loaded"])


@pytest.mark.parametrize("change", [Path.unlink, lambda path: os.utime(path, (1, 1))])
def test_cleared_or_changed_data_makes_it_a_first_start_again(change):
    start(READS)
    change(Path("data"))

    assert start(READS) == (True, [])


def test_so_does_an_emptied_folder():
    code = "import os; os.makedirs('folder', exist_ok=True); os.listdir('folder')"
    Path("folder/image").mkdir(parents=True)
    os.utime("folder", (1, 1))
    start(code)
    Path("folder/image").rmdir()

    assert start(code) == (True, [])


@pytest.mark.parametrize(
    "code",
    [
        f"open('data', 'w').close(); {READS}",
        "import os; os.makedirs(f'output-{os.getpid()}')",
        "import os; os.rename('data', 'data')",
        f"import decodiloco; decodiloco.is_main(); {READS}",  # the first one may write it now
    ],
)
def test_what_could_make_the_first_learner_fail_always_waits(code):
    assert [start(code), start(code)] == [(True, [])] * 2


def test_a_shell_starts_early_only_once_it_has_joined_here():
    assert [start(READS, shell=True)[0], start(READS, shell=True)[0]] == [False, True]


def test_the_users_own_sitecustomize_still_runs(monkeypatch):
    Path("site").mkdir()
    Path("site/sitecustomize.py").write_text("print('own')")
    monkeypatch.setenv("PYTHONPATH", str(Path("site").resolve()))

    assert start("") == (True, ["own", "loaded"])


@pytest.mark.long
def test_four_learners_with_an_empty_cache_download_once():
    requests = []

    def have_all_imported():
        logs = [path.read_text() for path in Path("run/logs").glob("learner-?.log")]
        return sum("has imported" in log for log in logs) == 4

    class Data(BaseHTTPRequestHandler):
        def do_GET(self):
            requests.append(self.path)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"half")
            asyncio.run(until(have_all_imported, "the imports of all learners", 60))
            self.wfile.write(b", and the rest")

    with ThreadingHTTPServer(("127.0.0.1", 0), Data) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/data"
        words = "up", "--dir", "run", "--no-page", "--learners", 4
        script = sys.executable, "-m", "tests.scripts.downloading", url
        up = ForkedProcess("decodiloco.cli", *words, "--", *script, stdout=Path("up.log").resolve())
        try:
            code = up.wait(120)
        finally:
            up.terminate()
            server.shutdown()

    output = Path("up.log").read_text()
    assert (code, requests, output.count("has loaded")) == (0, ["/data"], 4), output
    assert "Traceback" not in output
