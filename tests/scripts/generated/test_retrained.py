"""Generated scripts, each with a kill, are retrained from their journals in this process."""

import signal
import tempfile
import warnings
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from decodiloco.session import at_exit
from decodiloco.store.backends.open_store import open_store
from replay.retrain.history_reader import read_history
from replay.retrain.retraining import RetrainScope
from replay.retrain.script_job import JobFolder
from replay.retrain.script_retraining import plan_jobs, script_variables
from replay.state.rebuild import read_opening
from streams.codec import encode_envelope
from streams.events import DeltaOffered, LearnerJoined
from tests.parity.virtual import VirtualRun
from tests.scripts.generated.comparison import run_shared
from tests.scripts.generated.parts import Outcome, Recipe, Script
from tests.support.cases import sampled

pytestmark = pytest.mark.long


def retrained(run, script, learners=()):
    """The result of each incarnation. None may differ. `script` takes the learner's id."""
    with tempfile.TemporaryDirectory() as name, warnings.catch_warnings(action="ignore"):
        folder, store = JobFolder(Path(name)), open_store(f"file://{name}/store")
        for key in run.blobs.keys("script/"):
            store.put(key, [run.blobs.read(key, 0, run.blobs.size(key))])
        folder.write_tape(run.records)
        history = read_history(run.records, read_opening(store, run.records[0].event))
        scope = RetrainScope(learners).on_tape("script", run.records)
        for job in plan_jobs(history, scope, store, "script", None):
            incarnation = history.incarnations[job.incarnation]
            folder.write_job(job)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(at_exit, "_CALLS", {})
                patch.setattr("decodiloco.session.stop_signals.take_signal", lambda *_: False)
                for key, value in script_variables(incarnation, folder).items():
                    patch.setenv(key, value)
                with suppress(SystemExit):
                    script(incarnation.learner)
                at_exit._run()  # as its process would
            outcome = folder.read_outcome()
            assert (outcome.first_difference, outcome.is_complete) == (None, True)
            yield outcome.row


def script_of(recipe):
    files = Outcome()  # a script may resume from what it has saved
    return lambda learner: Script(recipe, files, learner, lambda _: None).run()


def journal_growth(records):
    """By how much the journals have lengthened the tape."""
    bare = [
        replace(x, event=x.event.model_copy(update={"journal": b""}))
        if hasattr(x.event, "journal")
        else x
        for x in records
    ]
    whole, without = (sum(len(encode_envelope(x)) for x in each) for each in (records, bare))
    return whole / without - 1


def assert_reproduced(recipe, **settings):
    run = VirtualRun(recipe.learners, recipe.seed, **settings)
    run_shared(recipe, run)
    handler = signal.getsignal(signal.SIGINT)

    rows = [*retrained(run, script_of(recipe))]

    assert sum(row.deltas.identical for row in rows) == len(run.events_of(DeltaOffered)) > 0
    assert 0 < journal_growth(run.records) <= 0.1
    assert signal.getsignal(signal.SIGINT) is handler, "a session was left open"


@pytest.mark.parametrize("seed", sampled((0, 1, 3, 8, 12, 23, 36, 40, 47, 66, 117, 151), 0, 12))
def test_every_delta_is_reproduced(seed):
    assert_reproduced(Recipe.drawn(seed))


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{"adoption": {"carry": False}}, {"end": {"merges": 150}}])
def test_other_settings_are_reproduced(settings):
    assert_reproduced(Recipe(), **settings)


def test_a_deleted_checkpoint_of_another_learner_is_recomputed():
    recipe, run = Recipe(), VirtualRun(1, training={"checkpoint_steps": 8})

    def script(process):
        pace = lambda fraction: process.compute("step", fraction)  # noqa: E731
        Script(recipe, Outcome(), process.machine.name, pace).run()

    run.start("a", script)
    run.start("b", script, after_seconds=40)
    with warnings.catch_warnings(action="ignore"):
        run.play()
    for key in run.blobs.keys("script/checkpoint/"):
        run.blobs.delete(key)

    lender, late = retrained(run, script_of(recipe), ["b"])

    assert run.events_of(LearnerJoined)[1].moments.source == "borrowed"
    assert (lender.learner, late.learner) == ("a", "b") and lender.steps <= 40
    assert late.deltas.identical == sum(x.learner == "b" for x in run.events_of(DeltaOffered))
