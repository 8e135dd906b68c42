"""Parsing and validation of goodput scenarios."""

from __future__ import annotations

import pytest

from decodiloco.errors import ConfigInvalid
from replay.goodput.settings import Scenario, parse_scenario


def test_settings_and_overrides_are_combined():
    scenario = parse_scenario(
        ["costs.up_seconds=25", "failures.clock=wall"], {"cluster": {"chips": 512}}
    )

    assert scenario.costs.up_seconds == 25.0
    assert scenario.failures.clock == "wall"
    assert (scenario.cluster.chips, scenario.cluster.learners) == (512, 8)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("costs.up_second=25", "the nearest is costs.up_seconds"),
        ("up_seconds=25", "write it as"),
        ("costs.up_seconds", "write it as"),
        ("costs.up_seconds=-1", "costs.up_seconds: Input should be greater"),
        ("failures.mtbi_years=0", "failures.mtbi_years"),
        ("sync.quorum=9", "more than the 8 learners"),
        ("nothing.there=1", "no such setting"),
        ("failures.mtbi_years=inf", "failures.mtbi_years"),
        ("failures.mtbi_years=nan", "failures.mtbi_years"),
        ("failures.mtbi_years=1e-9", "failures in each step"),
    ],
)
def test_an_error_names_the_setting(setting, message):
    with pytest.raises(ConfigInvalid, match=message):
        parse_scenario([setting], {})


def test_a_learner_has_at_least_one_slice():
    assert parse_scenario([], {"cluster": {"chips": 8}}).slices() == 1
    assert Scenario().slices() == round(150_000 / 256)


def test_every_setting_has_a_description():
    for table in Scenario.model_fields.values():
        for name, field in type(table.get_default()).model_fields.items():
            assert (field.description or "").endswith("."), name
