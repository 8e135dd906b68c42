"""Every command, option, setting, function, event, error and metric of a release still exists."""

import pytest

from tests.compat.names import RELEASES, current_names, released_names

pytestmark = pytest.mark.long


@pytest.mark.parametrize("release", RELEASES)
def test_no_name_of_a_release_is_gone(release):
    released = {key: row for key, row in released_names(release).items() if "json:" not in key}

    current = current_names()

    kept = {
        key: [name for name in row if name in current[key]]
        for key, row in released.items()
        if key in current
    }
    assert kept == released
