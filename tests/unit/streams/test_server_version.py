"""Which versions of nats-server are too old."""

import pytest

from streams.errors import TransientError
from streams.nats.link import VERSION_NEEDED, check_version, is_older


@pytest.mark.parametrize("version", ["2.9.10", "v2.12.8"])
def test_an_old_server_is_refused_with_the_version_to_install(version):
    with pytest.raises(
        TransientError, match=f"{version} at hub is too old for keys: upgrade it to 2.14"
    ):
        check_version("hub", version, VERSION_NEEDED, "keys")


@pytest.mark.parametrize("version", ["2.14.0-RC.1", "2.100.0", "3.0.0", "", "dev"])
def test_a_new_or_unknown_version_is_accepted(version):
    assert not is_older(version, VERSION_NEEDED)
