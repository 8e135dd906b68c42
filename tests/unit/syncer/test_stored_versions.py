"""Which versions are stored and for how long, and what a run deletes under a budget."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest
import torch

from decodiloco.connect.archive import read_archive
from decodiloco.merge.versions import VersionReader
from decodiloco.operate.resume_point import find_resume_point
from decodiloco.operate.retain import StoredRun, retain_stopped
from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.commands import OpenRound, StoreVersion
from decodiloco.protocol.horizon import FILE_BYTES
from decodiloco.retention.budget import ThinningNotice
from decodiloco.syncer.warm_versions import next_to_warm
from replay import state_at
from replay.errors import BeyondHorizon
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.errors import TransientError
from streams.events import HorizonRaised, RetentionAsked
from tests.support.kept_run import KeptRun, model_of
from tests.support.stepped_run import SteppedRun, train


def stored_versions(run, fragment):
    return sorted({int(each.name.split("-")[0]) for each in run.files(f"outer/f{fragment}/*")})


@pytest.fixture(scope="module")
def thinned(tmp_path_factory):
    retention = {"keep_merges": 2, "history_mb": 1, "states_mb": 0, "pins": [5]}
    run = KeptRun(tmp_path_factory.mktemp("thinned"), store_every_versions=2, retention=retention)
    return run.advance(70).advance(30)


def test_fragments_take_turns_and_every_fourth_stored_version_lasts(tmp_path):
    run = KeptRun(tmp_path, store_every_versions=2).advance(28)

    assert stored_versions(run, 0) == [8, 12, 14]
    assert stored_versions(run, 1) == [7, 11, 13]


def test_only_the_round_that_would_make_a_second_version_due_waits_for_the_store(tmp_path):
    run = KeptRun(tmp_path, fragments=1, store_every_versions=3)
    run.store_version = lambda command: None
    while any(run.commands(OpenRound)):
        run.open_round()
        train(run.model, run.core, len(run.tape))
        run.exchange()
        run.merge()
        run.work(run.core)
        run.core.adopt()
    [command] = run.commands(StoreVersion)
    assert (command.version.version, run.state.versions) == (3, (5,))

    SteppedRun.store_version(run, command)

    assert any(run.commands(OpenRound))
    assert run.reader.held(run.state.version_name(0)), "the older version has not displaced it"


def test_nothing_goes_until_the_history_is_full_and_then_only_a_little(thinned):
    sizes = [each.retention.history_bytes for each in thinned.states]
    first = next(each.step for each in thinned.states if each.retention.horizon)
    kinds = ("delta/**/*", "global/*/[!0]*", "outer/**/*", "snapshot/*")
    on_disk = sum(FILE_BYTES + x.stat().st_size for kind in kinds for x in thinned.files(kind))

    assert sizes[first - 1] > 950_000
    assert min(sizes[first:]) > 700_000 and max(sizes) < 1_000_000
    assert sizes[-1] == on_disk
    assert len(thinned.files("report/*")) == 100


def test_the_kept_states_of_a_thinned_run_are_rebuilt_and_verified(thinned):
    plan = retain_stopped(StoredRun.of(thinned.opening, thinned.tape), None, False)
    oldest = thinned.state.retention.horizon.first_merge

    result = verify_run(find_source(thinned.save()), 2, ignore_progress)

    assert plan.states == [(0, 0), (5, 5), (oldest, 100)]
    assert (result.ok, result.absent, result.merges_checked) == (True, (), 100 - oldest)
    for step in (5, oldest, 100):
        with closing(state_at(thinned.folder, step=step)) as state:
            assert state.momentum()
    with closing(state_at(thinned.folder, step=12)) as state, pytest.raises(BeyondHorizon):
        state.parameters()


def test_the_thinning_is_announced_once(thinned):
    notice = ThinningNotice(thinned.states[0])

    [(state, text)] = [(each, text) for each in thinned.states if (text := notice.at(each))]

    assert f"before {state.retention.horizon.first_merge} can no longer be rebuilt" in text
    assert not ThinningNotice(state).at(thinned.state), "a later process does not repeat it"


def test_a_stopped_run_refuses_a_change_of_its_retention(thinned):
    with pytest.raises(TransientError, match="is stopped"):
        retain_stopped(StoredRun.of(thinned.opening, thinned.tape), 5, True)


def test_a_number_of_merges_replaces_the_budget(tmp_path):
    run = KeptRun(tmp_path, retention={"keep_merges": 2, "history_mb": 100}).advance(8)
    assert not run.events_of(HorizonRaised)

    run.admit(RetentionAsked(speaker="operator", life=1, said=1, keep_merges=3))

    assert run.advance(1).state.retention.horizon.first_merge == 6


@pytest.mark.parametrize("rules", [5, 6])
def test_the_archive_can_be_restored_after_every_deletion_even_without_an_archiver(
    tmp_path, monkeypatch, rules
):
    monkeypatch.setattr(KeptRun, "rules", rules)
    run = KeptRun(tmp_path, store_every_versions=2, retention={"keep_merges": 1, "states_mb": 0})
    run.advance(4)

    for _ in range(10):
        run.advance(1)

        archived = partial(read_archive, run.store, "trial")
        horizons = [each.event for each in archived() if isinstance(each.event, HorizonRaised)]
        assert horizons == run.events_of(HorizonRaised)
        assert find_resume_point(run.store, run.opening, archived).cause == ""


def test_a_learner_joins_from_the_stored_versions_and_the_patches_since(thinned):
    model = model_of(1)

    core = thinned.load("b", model, torch.optim.SGD(model.parameters()))

    assert [each.stored_age for each in core.state.fragments] == [0, 1]
    assert core.digest() == thinned.digest()


@pytest.mark.parametrize(("apart", "on_disk"), [(4, 4), (0, 0)])
def test_a_learner_patches_from_memory_and_writes_only_some_versions(tmp_path, apart, on_disk):
    run = KeptRun(tmp_path, fragments=1)
    run.core.disk.versions_apart = apart
    downloaded = run.core.state.moved.versions_down

    run.advance(6)

    [key] = run.disks["a"].keys("trial/global/")
    assert key.startswith(f"trial/global/f0/{on_disk}-")
    assert run.core.state.moved.versions_down == downloaded
    assert run.core.digest() == run.digest()


def test_a_syncer_warms_what_is_not_stored_if_that_takes_longer_than_a_takeover(thinned):
    quick, slow = (
        replace(thinned.state, timings=replace(thinned.state.timings, merge_seconds=seconds))
        for seconds in (0.01, 10.0)
    )
    reader = VersionReader(thinned.store)
    assert next_to_warm(quick, reader.cache, {}) is None
    assert next_to_warm(slow, reader.cache, {1: 50}) is None

    reader.warm(next_to_warm(slow, reader.cache, {}))

    assert reader.held(slow.version_name(1))
    assert next_to_warm(slow, reader.cache, {}) is None


def test_a_damaged_version_is_stored_again_before_its_deltas_go(tmp_path):
    run = KeptRun(tmp_path, store_every_versions=4, retention={"keep_merges": 4, "states_mb": 0})
    [path] = run.advance(8).files("outer/f0/4-residual-*")
    intact = path.read_bytes()
    path.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
    for snapshot in run.files("snapshot/*"):  # as after a restore to an earlier position
        snapshot.unlink()

    run.advance(5)

    assert run.files("delta/a/*/f0-7-*") == []
    assert path.read_bytes() == intact


def test_a_run_that_kept_everything_can_later_keep_a_part_of_its_past(tmp_path):
    run = KeptRun(tmp_path, retention={"keep_merges": 0}).advance(10)

    run.admit(RetentionAsked(speaker="operator", life=1, said=1, keep_merges=7))

    assert run.advance(1).state.retention.horizon.first_merge == 4
