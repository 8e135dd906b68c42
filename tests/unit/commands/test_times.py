"""Fixed and derived time-outs, and warnings about settings that waste work."""

import pytest

from decodiloco.config import RunConfig, TimesConfig, WindowConfig
from decodiloco.config.run_times import violated_constraints
from decodiloco.config.time_warnings import time_warnings
from decodiloco.config.times import DERIVED_TIMEOUTS


@pytest.mark.parametrize(
    ("times", "expected"),  # own heartbeat, silent, faded, listen, close
    [
        (TimesConfig(), [1.5, 3.0, 2.0, 1.0, 30.0]),
        (
            TimesConfig(heartbeat_seconds=5.0, takeover_seconds=10.0, lost_seconds=20.0),
            [7.5, 30.0, 20.0, 10.0, 30.0],
        ),
        (
            TimesConfig(heartbeat_seconds=5.0, takeover_seconds=40.0, lost_seconds=40.0),
            [15.0, 30.0, 20.0, 10.0, 120.0],
        ),
    ],
)
def test_derived_timeouts_follow_heartbeat_and_takeover(times, expected):
    assert [derived.seconds(times) for derived in DERIVED_TIMEOUTS] == expected


def test_the_default_times_cause_no_warning():
    assert violated_constraints(TimesConfig()) == []
    assert time_warnings(RunConfig(name="demo")) == []


def test_valid_times_that_waste_work_cause_warnings():
    run = RunConfig(
        name="demo",
        times=TimesConfig(takeover_seconds=4.0, lost_seconds=5.0, orphan_seconds_max=30.0),
        window=WindowConfig(step_seconds=11.0, upload_seconds=2.0),
    )

    assert time_warnings(run) == [
        "lost_seconds = 5: a learner whose connection breaks is silent for up to 6 s and is "
        "declared lost in the meantime",
        "orphan_seconds_max = 30: takeovers with backoff need up to 32 s, and learners stop "
        "before that",
        "window.step_seconds + upload_seconds = 13: on SIGTERM a learner leaves after "
        "its current step, and has 12 s for it",
    ]
