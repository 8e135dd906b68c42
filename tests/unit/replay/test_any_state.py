"""Every state of a run comes back from its deltas, and a lost one is named with what it costs."""

from __future__ import annotations

import shutil
from contextlib import closing
from copy import copy
from functools import partial

import numpy as np
import pytest
from safetensors.numpy import load_file
from structlog.testing import capture_logs

from decodiloco.connect.archive import encode_archive_segment, read_archive
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.merge.merge_inputs import decode_inputs
from decodiloco.merge.report import decode_report
from decodiloco.merge.version_cache import VersionCache
from decodiloco.merge.versions import VersionReader
from decodiloco.operate.restore import cut_archive
from decodiloco.operate.resume_point import find_resume_point
from decodiloco.process.progress import ignore_progress
from decodiloco.retention.lost_states import describe_lost_states
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.store.keys import key_of_offer
from replay import state_at
from replay.errors import TapeUnsealed
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.chain import Chain
from streams.events import FragmentMerged
from streams.framing import SEAL_BYTES
from tests.support.forked import decodiloco
from tests.support.kept_run import KeptRun
from tests.support.merge_orders import FlakyStore

MERGES = 22  # fragment 0 is stored at versions 4 and 8, and fragment 1 at 3, 7 and 11


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("kept")
    run = KeptRun(folder, store_every_versions=4, retention={"keep_merges": 0})
    run.advance(11).advance(MERGES - 11).save()
    return run


@pytest.fixture
def run(original, tmp_path):
    run = copy(original)
    run.folder = shutil.copytree(original.folder, tmp_path / "run")
    run.store = LocalStore(run.folder / "store")
    return run


def merge_record(run, step):
    return [each for each in run.tape if isinstance(each.event, FragmentMerged)][step - 1]


def delta_of(run, step):
    [position] = merge_record(run, step).event.contributions
    return run.store.folder / key_of_offer("trial", run.tape[position - 1].event)


def flip(path):
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


def truncate(path):
    path.write_bytes(path.read_bytes()[:100])


def remove(path):
    path.unlink()


def keep_only_the_record(run):
    record = {*run.files("opening/*"), *run.files("global/*/0-*"), *run.files("delta/**/*")}
    for path in set(run.files("**/*")) - record:
        path.unlink()


def check_state(run, step, kinds=("parameters", "momentum", "residual")):
    with closing(state_at(run.folder, step=step)) as state:
        for kind in kinds:
            arrays = getattr(state, kind)()
            for fragment, version in enumerate(run.states[step].fragments):
                own = {x.name: arrays[x.name] for x in run.opening.layout.tensors_of(fragment)}
                if (manifest := getattr(version, kind)) is None:
                    assert not any(each.any() for each in own.values())
                else:
                    assert encode_tensors(own, manifest.codec).manifest == manifest


@pytest.mark.parametrize("is_bare", [False, True])
def test_every_state_has_the_digests_on_the_tape_and_every_merge_is_verified(run, is_bare):
    if is_bare:
        keep_only_the_record(run)

    result = verify_run(find_source(run.folder), 2, ignore_progress)

    assert (result.first_difference, result.merges_checked) == (None, MERGES)
    assert bool(result.absent) == is_bare
    for step in range(0, MERGES + 1, 7 if is_bare else 1):
        check_state(run, step)


def test_a_rebuild_reads_only_what_follows_the_nearest_stored_version(run):
    store = FlakyStore(run.store, lambda *_: None)
    version = run.state.version_name(0)

    VersionReader(store).weights(version)
    for_weights = {key for key in store.reads if "/delta/" in key or "-patch-" in key}
    VersionReader(store).whole(version)

    assert sorted(int(key.split("/")[-1].split("-")[0]) for key in for_weights) == [9, 10, 11]
    deltas = {run.store.folder / key for key in store.reads if "/delta/" in key}
    assert deltas == {delta_of(run, step) for step in (17, 19, 21)}


def test_patches_on_lost_weights_do_not_count_as_weights(run):
    for path in (delta_of(run, 11), *run.store.folder.glob("*/global/f0/5-*")):
        path.unlink()
    delta_of(run, 9).unlink()

    cost = describe_lost_states(run.store, "trial", run.tape, 0, 6)

    assert cost == "This costs the state at merges 11 to 14"


def test_without_memory_a_version_is_held_in_files_that_leave_no_trace(run, tmp_path):
    version = run.state.version_name(0)
    reader = VersionReader(run.store, VersionCache(0, tmp_path / "disk"))
    expected = VersionReader(run.store).whole(version)
    reader.whole(version)
    shutil.rmtree(run.store.folder)

    held = reader.whole(version)

    for key, manifest in version.state_blobs:
        assert held.read(key, 0, manifest.bytes) == expected.read(key, 0, manifest.bytes)
    assert list((tmp_path / "disk").iterdir()) == []


@pytest.mark.parametrize("damage", [remove, flip, truncate])
def test_a_lost_delta_is_named_with_the_states_that_it_costs(run, damage):
    damage(delta := delta_of(run, 11))  # version 6 of fragment 0; merge 15 makes version 8
    cost = "costs the outer momentum and residual at merges 11 to 14, but not the weights"

    difference = verify_run(find_source(run.folder), 2, ignore_progress).first_difference

    assert difference.key.endswith(delta.name) and cost in difference.what
    for step in (11, 14):
        check_state(run, step, ["parameters"])
        with pytest.raises(BlobMissing, match=f"{delta.name}.*{cost}"):
            check_state(run, step)
    check_state(run, 10)
    check_state(run, 15)


@pytest.mark.parametrize("damage", [flip, truncate])
@pytest.mark.parametrize("pattern", ["global/f0/8-[!p]*", "outer/f0/8-res*", "global/f0/9-patch*"])
def test_a_damaged_version_or_patch_costs_no_state(run, pattern, damage):
    damage(*run.files(pattern))

    with capture_logs() as logs:
        check_state(run, 15)
        check_state(run, 19)

    assert any("damaged" in each["event"] for each in logs)
    assert not verify_run(find_source(run.folder), 2, ignore_progress).ok


def test_a_recipe_with_any_field_missing_or_wrong_is_corrupt(run):
    version = run.state.version_name(0)
    [report] = run.files(f"report/{version.round}-*")
    recipe = decode_report(report.read_bytes()).recipe
    assert decode_inputs(version, recipe).order.base == run.states[MERGES - 2].version_name(0)

    for wrong in (None, {}, *(recipe | {name: ("x",)} for name in recipe)):
        with pytest.raises(BlobCorrupt):
            decode_inputs(version, wrong)


def test_the_command_writes_the_outer_state_and_prints_the_rest(run, replay, tmp_path):
    position = merge_record(run, 12).position - 1  # its window is closed
    files = ["--momentum", tmp_path / "momentum", "--residual", tmp_path / "residual"]

    fields = replay("state", run.folder, "--at", position, "--json", *files).json()

    with closing(state_at(run.folder, step=11)) as state:
        np.testing.assert_equal(load_file(tmp_path / "momentum"), state.momentum())
        np.testing.assert_equal(load_file(tmp_path / "residual"), state.residual())
    [delta], [learner] = fields["deltas"], fields["learners"]
    merging = {"round": 12, "fragment": 1, "version": 6, "status": "merging"}
    assert fields["rounds"] == [merging | {"deltas": [delta["position"]]}]
    assert fields["vector_clock"] == {"a": [11, 10]}
    assert [each["merged"] for each in learner["token_accounts"]] == [88, 80]


@pytest.mark.parametrize("torn_bytes", [0, 5])
def test_the_recording_of_a_killed_run_gives_its_states(run, replay, tmp_path, torn_bytes):
    tape = run.folder / "run.tape"
    tape.write_bytes(tape.read_bytes()[: -SEAL_BYTES - torn_bytes])
    events = len(run.tape) - bool(torn_bytes)

    results = [
        replay("state", run.folder, "--from-start", "-o", tmp_path / "weights"),
        decodiloco("fork", run.folder, "--name", "next", "--at-merge", 20),
        decodiloco("retain", tape),
    ]

    for result in results:
        assert result.returncode == 0, result.stderr
        assert f"may have more than these {events} events" in result.stderr
    check_state(run, 20)
    with pytest.raises(TapeUnsealed):  # a program would not see the note
        state_at(run.folder)


def test_retain_says_that_it_reads_the_file_of_a_silent_server(run, dead_url):
    here = f'[here]\nnats = "{dead_url}"\nstore = "{run.store.url}"\n'
    (run.folder / "run.toml").write_text(f'[run]\nname = "trial"\n{here}')

    result = decodiloco("retain", run.folder)

    assert result.returncode == 0, result.stderr
    assert f"no server answers at {dead_url}; reading" in result.stderr


def test_a_changed_record_is_found_without_the_seal(run, replay):
    tape = run.folder / "run.tape"
    digest = merge_record(run, 2).event.parameters.digest
    tape.write_bytes(tape.read_bytes()[:-SEAL_BYTES].replace(digest, digest[::-1]))

    result = replay("state", run.folder, "--merge", 20)

    assert result.returncode == 1 and "the tape breaks" in result.stderr


def test_a_lost_delta_is_neither_blamed_on_retention_nor_called_harmless(run, replay):
    keep_only_the_record(run)
    remove(delta_of(run, 11))

    forked = decodiloco("fork", run.folder, "--name", "next", "--at-merge", 12)
    verified = replay("verify", run.folder)

    assert "merges 11 to 22; copy the blob back, or fork another merge" in forked.stderr
    assert "merges 11 to 22" in verified.stdout and "every state" not in verified.stdout


def test_a_restore_falls_back_to_the_newest_state_that_can_be_rebuilt(run):
    key, payload = encode_archive_segment(Chain("trial"), run.tape)
    run.store.put(key, [payload])
    read_tape = partial(read_archive, run.store, "trial")
    remove(delta_of(run, 19))
    flip(delta_of(run, 18))  # the last state does not need it, but that of merge 18 does

    point = find_resume_point(run.store, run.opening, read_tape)
    cut_archive(run.store, "trial", point.position)

    assert list(read_tape()) == run.tape[: merge_record(run, 18).position - 1]
    assert delta_of(run, 19).name in point.cause
    assert [each.read_bytes() for each in run.files("given-up/*")] == [payload]


def test_a_restore_stores_what_a_syncer_could_not_rebuild_without_reports(run):
    keep_only_the_record(run)

    point = find_resume_point(run.store, run.opening, lambda: run.tape)

    assert point == (len(run.tape), "")
    assert VersionReader(run.store).whole(run.state.version_name(0)).parts == {}


def test_a_lost_version_that_learners_download_is_a_difference_until_a_restore_stores_it(run):
    [path] = run.files("global/f1/11-[!p]*")
    remove(path)
    assert not verify_run(find_source(run.folder), 2, ignore_progress).ok

    find_resume_point(run.store, run.opening, lambda: run.tape)

    assert verify_run(find_source(run.folder), 2, ignore_progress).ok
