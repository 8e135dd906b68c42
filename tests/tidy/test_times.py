"""Time-outs that depend on one another are in the right order."""

import pytest

from decodiloco.config import TimesConfig
from tests.support.time_constraints import FIXED_CONSTRAINTS, SETTING_CONSTRAINTS


@pytest.mark.parametrize(
    "times",
    [
        TimesConfig(),
        TimesConfig(takeover_seconds=1.0),
        TimesConfig(takeover_seconds=0.4, heartbeat_seconds=0.1, lost_seconds=20.0),
        TimesConfig(heartbeat_seconds=30.0, takeover_seconds=60.0, lost_seconds=60.0),
    ],
    ids=["default", "least", "quick", "slow"],
)
def test_fixed_constraints_hold_for_every_config(times):
    assert [text for each in FIXED_CONSTRAINTS if (text := each.violation(times))] == []


def test_a_violated_constraint_gives_both_values_and_the_reason():
    wrong = TimesConfig.model_construct(
        heartbeat_seconds=0.5, takeover_seconds=0.75, lost_seconds=0.5, orphan_seconds_max=0.25
    )

    assert [constraint.violation(wrong) for constraint in SETTING_CONSTRAINTS] == [
        "takeover_seconds must be at least 2 x heartbeat_seconds: 0.75 s is less than 1 s; one "
        "late heartbeat must not cause a takeover",
        "lost_seconds must be at least takeover_seconds: 0.5 s is less than 0.75 s; learners "
        "must not be declared lost during a takeover",
        "orphan_seconds_max must be at least lost_seconds: 0.25 s is less than 0.5 s; a learner "
        "must not stop before it can be declared lost",
    ]
