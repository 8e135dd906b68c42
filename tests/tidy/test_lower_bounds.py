"""Every dependency has a lower bound, which `make test-lowest` can install."""

import pytest

from tests.lowest.pins import PROJECT, lowest, requirements


def test_every_dependency_has_a_lower_bound():
    extras = PROJECT["optional-dependencies"].keys() - {"dev"}

    assert [each for each in requirements(*extras) if lowest(each) is None] == []


@pytest.mark.parametrize(
    ("requirement", "pin"),
    [("a-b[c]>=2.16,<2.17", "a-b==2.16"), ("a==1; x != 'y'", "a==1"), ("a", None), ("a<2", None)],
)
def test_the_pin_is_the_lower_bound(requirement, pin):
    assert lowest(requirement) == pin
