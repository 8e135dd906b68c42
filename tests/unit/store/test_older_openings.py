"""A run opened before a setting existed can still be joined and verified."""

import pytest

from decodiloco.errors import ConfigDiffers
from decodiloco.learner.joining import read_opening
from decodiloco.store.backends.open_store import open_store
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.events import RunOpened
from tests.support.stepped_run import SteppedRun, plain_run, run_jobs, small_model, train


def test_a_run_from_before_carry_is_joined_and_verified(tmp_path):
    model, store = small_model(), open_store((tmp_path / "store").as_uri())
    run = SteppedRun(plain_run(), model, store, unknown="adoption.carry")
    core = run.join("a", model)
    for step in range(6):
        run.open_round()
        train(model, core, seed=step)
        run.exchange()
        run.merge()
        run_jobs(core, run.store)
        core.adopt()
    (opened,) = run.events_of(RunOpened)
    assert isinstance(opened, RunOpened) and opened.config_digest != run.opening.run.digest
    assert read_opening(store, plain_run(), opened) == run.opening
    with pytest.raises(ConfigDiffers, match=r"run\.adoption\.carry is True here and False in"):
        read_opening(store, plain_run(adoption={"carry": True}), opened)
    proof = verify_run(find_source(run.save_tape(tmp_path / "run.tape"), None), 1, lambda *_: None)
    assert proof.ok and proof.merges_checked == 6, proof.first_difference
