"""Run folders that releases wrote are read, continued and forked, with the released JSON keys.

`whole3` is a finished run with q4 in both directions. `half3` is its fork, which `set` moved to q2
and another outer rate, stopped at merge 151. `whole4` is a finished run of 0.4 with its defaults.
`whole5` is one of 0.5: a script with split batches, BatchNorm and an EMA in its `state`.
`whole6` is one of 0.6: a script with split batches and an EMA, whose second learner was killed.
`whole7` is one of 0.7: the same with BatchNorm and named results.
Tapes of all releases are in tests/golden.
"""

import json
import re
import tarfile

import pytest

from tests.compat.names import FOLDER, released_names
from tests.support.forked import ForkedProcess, decodiloco, json_output, replay, run_forked
from tests.support.progress import Progress

pytestmark = pytest.mark.long

OF_ROUNDS = {"answered", "fragment", "missed", "round", "seconds", "version"}


def unpacked(kind, parent, minor=3):
    """The run folder, with addresses of this test in its run.toml."""
    with tarfile.open(FOLDER / f"{kind}-0.{minor}.tar.gz") as archive:
        archive.extractall(parent, filter="data")
    config = parent / f"{kind}{minor}/run.toml"
    text = config.read_text().replace("/tmp/compat", str(parent))
    text = re.sub(r"127\.0\.0\.1:\d+", "127.0.0.1:0", text)
    config.write_text(text + "accept_changed_text = true\n")  # it is Python's standard library
    return config.parent


def keys_in(value):
    if isinstance(value, dict):
        return {*value, *keys_in(list(value.values()))}
    return {key for each in value for key in keys_in(each)} if isinstance(value, list) else set()


def with_released_keys(command, output):
    """Only a round that happens to be open has the keys of `rounds`."""
    released = set(released_names("0.3")[f"json: {command}"])
    assert released - keys_in(output) <= (OF_ROUNDS if output.get("rounds") == [] else set())
    return output


def run(program, command, *arguments):
    output = json_output(run_forked(f"{program}.cli", command, *arguments, "--json"))
    return with_released_keys(f"{program} {command}", output)


@pytest.mark.parametrize(
    ("minor", "tokens", "digest", "merges"),
    [
        (3, 8032, "24a78af1", 28),
        (4, 4768, "b8124244", 22),
        (5, 440, "16c87809", 52),
        (6, 976, "81787ae3", 169),
        (7, 560, "8c4e548a", 171),
    ],
)
def test_a_finished_run_has_its_state_and_is_verified_and_forked(
    tmp_path, minor, tokens, digest, merges
):
    folder = unpacked("whole", tmp_path, minor)
    tokens_end = {5: 2560, 6: 15360, 7: 12800}.get(minor)
    longer = f"end.tokens={tokens_end}" if tokens_end else "end.merges=99"

    state = run("replay", "state", folder, "--step", 12)
    proof = json_output(replay("verify", folder, "--invariants", "--json"))
    fork = run("decodiloco", "fork", folder, "--name", "longer", "--set", longer)

    assert (state["tokens"], state["digest"][:8]) == (tokens, digest)
    assert proof["merges_checked"] == proof["merges"] == fork["step"] == merges


def test_a_stopped_run_continues_with_a_file_that_leaves_out_the_outer_settings(tmp_path):
    config = unpacked("half", tmp_path) / "run.toml"
    config.write_text(re.sub(r"\[run\.outer\][^[]*", "", config.read_text()))

    (config.parent / "logs").rmdir()
    folder, out, log = config.parent, tmp_path / "up.out", tmp_path / "up.log"
    options = ("--learners", 1, "--syncers", 1, "--no-page", "--json")

    up = ForkedProcess("decodiloco.cli", "up", folder, *options, stdout=out, stderr=log)
    try:
        progress = Progress("the run has merged again")
        while not any(folder.glob("store/half3/global/f0/55-*")):
            assert up.poll() is None, log.read_text()
            progress.check(None, log.read_text())
            progress.pause(0.05)
        changed = run("decodiloco", "set", folder, "outer.momentum=0.5", "end.merges=100000")
        run("decodiloco", "status", folder)
        assert decodiloco("close", folder).returncode == up.wait(120) == 0, log.read_text()
    finally:
        up.terminate()
    proof = run("replay", "verify", folder, "--invariants")

    assert "waits for more to join" not in log.read_text()  # its learners_min of 2 was met
    assert changed["values"]["outer.momentum"] == [0.7, 0.5]
    assert with_released_keys("decodiloco up", json.loads(out.read_text()))["digests_equal"]
    assert proof["ok"] and proof["merges_checked"] == proof["merges"]
