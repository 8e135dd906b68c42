"""`doctor` refuses an old server and a store that is not mounted."""

import shutil

import pytest

from decodiloco.operate.checks import check_version
from streams.errors import Trouble
from tests.chaos.cluster import ForkedCluster
from tests.support.forked import decodiloco


@pytest.mark.parametrize("version", ["1.20.0", "2.9.25", "2.12.4"])
def test_an_old_server_is_refused(version):
    with pytest.raises(Trouble, match=r"upgrade every server to 2\.14 or later"):
        check_version(version, "the server")
    assert check_version("2.14.0", "the server") == "NATS 2.14.0"


@pytest.mark.long
def test_a_missing_or_empty_mount_fails_and_is_left_as_it_is(tmp_path):
    store = tmp_path / "store"
    with ForkedCluster(tmp_path) as cluster:
        done = decodiloco("doctor", "--config", cluster.config_path)
        assert done.returncode == 0 and "; NATS 2." in done.stdout
        shutil.rmtree(store)
        done = decodiloco("doctor", "--config", cluster.config_path)
        assert done.returncode == 3 and f"cannot find the folder {store}; mount" in done.stdout
        store.mkdir()  # fails if doctor has created it
        done = decodiloco("doctor", "--config", cluster.config_path)
        assert done.returncode == 3 and "does not hold run tiny" in done.stdout
        assert list(store.iterdir()) == []
