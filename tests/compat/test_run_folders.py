"""Run folders that release 0.3 wrote are read, continued and forked, with the released JSON keys.

`whole3` is a finished run with q4 in both directions. `half3` is its fork, which `set` moved to q2
and another outer rate, stopped at merge 151. Tapes of all releases are in tests/golden.
"""

import re
import tarfile

import pytest

from tests.compat.names import FOLDER, released_names
from tests.support.forked import json_output, replay, run_forked

pytestmark = pytest.mark.long


def unpacked(kind, parent):
    """The run folder, with addresses of this test in its run.toml."""
    with tarfile.open(FOLDER / f"{kind}-0.3.tar.gz") as archive:
        archive.extractall(parent, filter="data")
    config = parent / f"{kind}3/run.toml"
    text = config.read_text().replace("/tmp/compat", str(parent))
    text = re.sub(r"127\.0\.0\.1:\d+", "127.0.0.1:0", text)
    config.write_text(text + "accept_changed_text = true\n")  # it is Python's standard library
    return config.parent


def keys_in(value):
    if isinstance(value, dict):
        return {*value, *keys_in(list(value.values()))}
    return {key for each in value for key in keys_in(each)} if isinstance(value, list) else set()


def run(program, command, *arguments):
    """The output of a command, which must have the keys that it had in the release."""
    output = json_output(run_forked(f"{program}.cli", command, *arguments, "--json", timeout=280))
    assert set(released_names("0.3")[f"json: {program} {command}"]) - keys_in(output) == set()
    return output


def test_a_finished_run_has_its_state_and_is_verified_and_forked(tmp_path):
    folder = unpacked("whole", tmp_path)

    state = run("replay", "state", folder, "--step", 12)
    proof = json_output(replay("verify", folder, "--invariants", "--json"))
    fork = run("decodiloco", "fork", folder, "--name", "longer", "--set", "end.merges=99")

    assert (state["tokens"], state["digest"][:8]) == (8032, "24a78af1")
    assert proof["merges_checked"] == proof["merges"] == fork["step"] == 28


def test_a_stopped_run_continues_with_a_file_that_leaves_out_the_outer_settings(tmp_path):
    config = unpacked("half", tmp_path) / "run.toml"
    config.write_text(re.sub(r"\[run\.outer\][^[]*", "", config.read_text()))

    summary = run("decodiloco", "up", config.parent, "--learners", 2, "--syncers", 1, "--no-page")
    proof = run("replay", "verify", config.parent, "--invariants")

    assert summary["digests_equal"] and summary["merges"] > 151
    assert proof["ok"] and proof["merges_checked"] == proof["merges"]
