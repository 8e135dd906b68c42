"""`replay retrain` on a finished demo."""

from __future__ import annotations

import pytest

from tests.support.forked import json_output, replay
from tests.support.process_cluster import TEXTS

pytestmark = pytest.mark.long


@pytest.mark.advice("replay retrain")
def test_every_delta_of_a_finished_demo_is_recomputed_bit_for_bit(finished_demo):
    found = json_output(replay("retrain", finished_demo, "--json", timeout=280))

    assert found["ok"] is True
    assert found["fingerprint"] == {"same": True, "differs": []}
    assert found["identical"] == found["deltas"] > 24
    assert sorted(each["learner"] for each in found["learners"]) == ["a", "b"]
    for kind in ("merges", "checkpoints"):
        assert found[kind]["identical"] == found[kind]["compared"] > 0
    assert found["first_difference"] is None
    assert found["loss_last"] < found["loss_first"]


def test_one_learner_is_retrained_up_to_a_position(finished_demo):
    found = json_output(replay("retrain", finished_demo, "--learner", "b", "--until", 60, "--json"))

    assert found["events"] == 60
    assert {each["learner"] for each in found["learners"]} == {"b"}
    assert found["identical"] == found["deltas"] > 0


def test_an_unknown_learner_and_other_data_are_refused(finished_demo):
    for options, expected in (
        (("--learner", "z"), "no learner z on this tape; there are a, b"),
        (("--data", TEXTS), "this is not the text of the run"),
    ):
        done = replay("retrain", finished_demo, *options)
        assert (done.returncode, expected in done.stderr) == (2, True), done.stderr
