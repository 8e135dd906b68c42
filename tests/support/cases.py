"""Divides the cases of a costly test between CI and `make test-full`."""

import pytest


def sampled(cases, *in_ci):
    """For `parametrize`: all cases, of which those that are not `in_ci` are marked `exhaustive`."""
    cases = list(cases)
    assert in_ci and all(case in cases for case in in_ci), f"{in_ci} are not among {cases}"
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else (case,)),
            marks=() if case in in_ci else pytest.mark.exhaustive,
        )
        for case in cases
    ]
