"""`decodiloco fork` on the golden tapes of all rules."""

from __future__ import annotations

import shutil
import zipfile
from dataclasses import replace

import pytest
from torch import nn

from decodiloco import open_run
from decodiloco.config import load_config
from decodiloco.config.changes import parse_assignments, with_chosen_limits, with_texts
from decodiloco.config.resolving import first_difference, with_values
from decodiloco.connect.tape_evidence import key_after_opening
from decodiloco.errors import BlobCorrupt
from decodiloco.learner.joining import checkpoint_candidates
from decodiloco.learner.machine.fold import begin
from decodiloco.operate.fork import fork_settings
from decodiloco.operate.fork_point import NEWEST, find_fork_point
from decodiloco.operate.set_settings import checked_message
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.steering import CHANGEABLE_KEYS, MODEL_KEYS, admitted_change
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.named_blobs import initial_blobs
from decodiloco.store.run.opening import ParentCheckpoint
from decodiloco.store.run.stored_opening import find_opening, read_opening
from replay import open_tape, state_at
from replay.cli import app
from replay.errors import Differs
from replay.state.blob_checks import check_tensors
from replay.tape.source import find_source
from replay.verify.fork_parent import compare_with_parent
from streams.errors import UsageError
from streams.events import CheckpointStored, DeltaOffered, FragmentMerged, LearnerLeft
from streams.memory import MemoryTape
from tests.golden.make_tapes import FOLDER
from tests.support.invoke import invoke, invoke_json
from tests.support.learner_cluster import MemoryCluster
from tests.unit.syncer.test_steering import after_merges

NO_END = ("--set", "end.merges=none", "--set", "end.tokens=none")


def unpacked(folder, name):
    with zipfile.ZipFile(FOLDER / f"{name}.zip") as archive:
        archive.extractall(folder / "parent")
    return shutil.copy(FOLDER / f"{name}.tape", folder / "parent/run.tape")


@pytest.fixture
def parent(tmp_path):
    return unpacked(tmp_path, "live-3")


def fork(tape, *options):
    """The report, the opening and the store of a new fork."""
    report = invoke_json(app, "fork", tape, "--name", "next", *NO_END, *options)
    store = open_store(load_config(f"{report['dir']}/run.toml").here.store)
    return report, find_opening(store, "next"), store


def cursors_at(tape, step):
    cursors = {}
    for record in open_tape(tape):
        if isinstance(record.event, DeltaOffered | LearnerLeft):
            cursors[record.event.learner] = record.event.cursor
        if isinstance(record.event, FragmentMerged) and record.event.step == step:
            break
    return cursors


@pytest.mark.parametrize("name", ["live", "live-2", "live-3"])
def test_a_fork_has_the_state_of_its_merge_and_needs_no_parent(tmp_path, name):
    tape = unpacked(tmp_path, name)
    merges = [each.event for each in open_tape(tape) if isinstance(each.event, FragmentMerged)]
    newest = {each.fragment: each for each in merges[:5]}

    report, opening, store = fork(tape, "--at-merge", 5, "--set", "outer.lr=0.1")

    compare_with_parent(opening, find_source(tape))
    assert opening.tokens == state_at(tape, step=5).tokens
    cursors = cursors_at(tape, 5)
    shutil.rmtree(tmp_path / "parent")
    state = initial_state(opening)
    assert (report["step"], state.step, state.config.outer.lr) == (5, 5, 0.1)
    for index, merge in newest.items():
        found = state.fragments[index]
        assert (found.version, found.parameters) == (merge.version, merge.parameters)
        assert (found.momentum, found.residual) == (merge.momentum, merge.residual)
    assert {name: opening.inherited[name].cursor for name in cursors} == cursors
    assert sum(check_tensors(store, *blob, 1) for blob in initial_blobs(opening)) == report["bytes"]
    assert key_after_opening(store, "next") is None
    assert first_difference(load_config(tmp_path / "next/run.toml").run, opening.run) is None


def test_skipped_data_moves_only_the_cursors(parent):
    _, opening, _ = fork(parent, "--at-merge", 2, "--skip-data-until", "end")

    assert opening.step == 2
    assert {each.id: each.cursor for each in opening.parent.learners} == cursors_at(parent, -1)
    compare_with_parent(opening, find_source(parent))


def test_a_rollback_takes_only_checkpoints_of_steps_that_are_merged(tmp_path):
    tape = unpacked(tmp_path, "live-2")
    records, source = list(open_tape(tape)), find_source(tape)
    opening = read_opening(source.open_store(records[0].event), records[0].event)
    stored = [each.event for each in records if isinstance(each.event, CheckpointStored)]
    merged, taken = {}, 0

    for merge in [each.event for each in records if isinstance(each.event, FragmentMerged)][:-1]:
        point = find_fork_point(opening, source.envelopes(), merge.step, NEWEST)

        for offer in (records[position - 1].event for position in merge.contributions):
            merged[offer.learner] = max(offer.learner_step, merged.get(offer.learner, 0))
        for name, step in merged.items():
            past = {x.learner_step for x in stored if x.learner == name and x.learner_step <= step}
            found = [each.checkpoint.learner_step for each in point.past_checkpoints(name)]
            assert found == sorted(past, reverse=True)
            taken += len(found)
    assert taken


def test_the_age_of_inherited_optimizer_state_counts_from_its_own_merge(parent):
    _, opening, _ = fork(parent, "--at-merge", 5)
    earlier = ParentCheckpoint(learner_step=2, step=2, manifests=opening.fragments[:1])
    learner = opening.parent.learners[0].model_copy(update={"stored": None, "on_disk": earlier})
    run = with_values(opening.run, {"training.checkpoint_steps": None})
    opening = replace(
        opening, run=run, parent=opening.parent.model_copy(update={"learners": (learner,)})
    )

    ((_, moments),) = checkpoint_candidates(replace(begin(opening, learner.id), rules=4))

    assert (moments.place, moments.age_steps) == ("disk", 3)


def test_a_fork_of_an_old_rollback_drops_the_later_moments_that_it_took(parent):
    _, opening, _ = fork(parent, "--at-merge", 3)
    later = ParentCheckpoint(learner_step=9, step=4, manifests=opening.fragments[:1])
    learner = opening.parent.learners[0].model_copy(update={"stored": later})
    opening = replace(opening, parent=opening.parent.model_copy(update={"learners": (learner,)}))

    point = find_fork_point(opening, [], NEWEST, NEWEST)

    assert point.checkpoints == {}


@pytest.mark.parametrize("key", [*CHANGEABLE_KEYS, *MODEL_KEYS, "name", "outer.lrr", "model.width"])
def test_a_fork_takes_a_setting_as_a_live_run_does(key):
    driver = after_merges(3)
    state, texts = driver.state, "0 1 40 -1 0.5 2.0 1e6 none auto true false q4 q2 wsd [1] nan"

    def live(values):
        change = admitted_change(state, checked_message(state, values, "op", "why"))
        return with_texts(state.config, {each.key: each.value for each in change.values})

    def forked(values):
        return fork_settings(state, state.run, values)[0]

    def outcome(change, text):
        try:
            return with_chosen_limits(change(parse_assignments([f"{key}={text}"])))
        except UsageError as error:  # the ways out differ
            return str(error).removeprefix(f"run {state.run}: ").partition(";")[0]

    for text in texts.split():
        if "can only change between" not in str(ours := outcome(live, text)):
            assert outcome(forked, text) == ours, text


def test_a_fork_reports_its_changes_as_set_does(parent):
    report, _, _ = fork(parent, "--set", "inner_steps=7", "--set", "end.merges=900")

    assert report["values"] == {
        "adapt.inner_steps_max": [600, 7],
        "end.merges": [None, 900],
        "end.tokens": [None, None],
        "inner_steps": [600, 7],
    }


def test_another_text_drops_cursors_and_losses_and_exact_versions_the_residuals(parent):
    changes = ("--set", f"training.data={__file__}", "--set", "codecs.fragment=fp32")

    report, opening, _ = fork(parent, *changes)

    assert {each.cursor for each in opening.parent.learners} == {b""}
    assert (report["data_step"], opening.parent.losses) == (None, ())
    assert {each.residual for each in opening.outer_states} == {None}
    compare_with_parent(opening, find_source(parent))


@pytest.mark.parametrize(
    "field", ["position", "record_digest", "state_digest", "tokens", "fragments", "learners"]
)
def test_a_link_to_another_state_differs(parent, tmp_path, field):
    _, opening, _ = fork(parent, "--at-merge", 3)
    _, other, _ = fork(parent, "--at-merge", 7, "--dir", tmp_path / "other")
    forged = opening.parent.model_copy(update={field: getattr(other.parent, field)})

    with pytest.raises(Differs, match="the run's manifest does not have the"):
        compare_with_parent(replace(opening, parent=forged), find_source(parent))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (("--at-merge", 9999), "merge 9999 does not exist; kept are all from 0 to"),
        (("--at-merge", 4, "--skip-data-until", 2), "until a merge from 4 to"),
        (("--skip-data-until", "soon"), "a merge number or `end`"),
        (("--set", "end.merges=1"), "give a later end"),
        (("--set", "model.width=64"), "replay export"),
        (("--set", "training.data=nope.txt"), "nope.txt"),
        (("--set", "name=x"), "fork --name` gives a new one"),
        (("--set", "outer.lrr=1"), "outer.lr"),
    ],
)
def test_a_wrong_request_is_refused_before_anything_is_written(parent, tmp_path, options, expected):
    with pytest.raises(UsageError, match=expected):
        fork(parent, *options)
    assert not (tmp_path / "next").exists()


def test_a_fork_replaces_no_run(parent, tmp_path):
    assert "decodiloco up" in invoke(app, "fork", parent, "--name", "next", *NO_END)

    with pytest.raises(UsageError, match="holds a run"):
        fork(parent)
    (tmp_path / "next/run.toml").unlink()
    with pytest.raises(UsageError, match="has a run next already"):
        fork(parent)


def test_a_damaged_state_leaves_no_run(parent, tmp_path):
    for path in (tmp_path / "parent/store").glob("*/outer/f0/*"):
        path.write_bytes(path.read_bytes()[:-1] + b"?")

    with pytest.raises(BlobCorrupt):
        fork(parent)
    assert not list(tmp_path.glob("next/store/next/opening/*"))


def test_no_new_run_is_opened_in_place_of_a_fork_that_the_store_lacks(parent, tmp_path):
    fork(parent)
    cluster, config = MemoryCluster(), load_config(tmp_path / "next/run.toml")
    backends = replace(cluster.backends, tape=MemoryTape("next"), store=MemoryStore("other"))

    with pytest.raises(UsageError, match="is a fork of golden, but"):
        open_run(config, nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), backends)


def test_a_fork_goes_on_with_the_warmup_of_its_parent(tmp_path):
    tape = unpacked(tmp_path, "live-7")

    _, opening, _ = fork(tape, "--at-merge", 5)

    counted = state_at(tape, step=5)._state.merged_steps
    assert initial_state(opening).merged_steps == counted != {}
    assert (opening.run.outer.method, opening.run.adapt_batch_norm) == ("isotropic-warmup", True)


def test_a_fork_of_an_older_run_trains_as_its_parent_did(tmp_path):
    _, opening, _ = fork(unpacked(tmp_path, "live-6"))

    assert (opening.run.outer.method, opening.run.adapt_batch_norm) == ("isotropic", False)
