"""`doctor` refuses an old server and a store that is not mounted, and measures a slow line."""

import shutil
from contextlib import closing

import pytest

from decodiloco.operate.checks import check_version
from decodiloco.store.backends.open_store import open_store
from streams.errors import TransientError
from tests.chaos.cluster import ForkedCluster
from tests.contract.slow_line import SlowLine
from tests.support.forked import decodiloco, json_output


@pytest.mark.parametrize("version", ["1.20.0", "2.9.25", "2.12.4"])
def test_an_old_server_is_refused(version):
    with pytest.raises(TransientError, match=r"every server needs 2\.14 or later"):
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


@pytest.mark.long
def test_the_forecast_follows_a_slow_line_to_a_real_store(tmp_path, s3_server, s3_url):
    """The relay's rates are upper bounds, which hold however busy the machine is."""
    here = {"store": s3_url, "store_endpoint": s3_server.endpoint}
    with (
        ForkedCluster(tmp_path, here=here, adapt={"inner_steps_max": 64}, end={}) as cluster,
        SlowLine(s3_server.endpoint, 400e3, 8e6) as line,
    ):
        relay = ("--set", f"here.store_endpoint={line.endpoint}")
        options = ("--step-seconds", "0.001", "--steps", "5000", "--json")
        report = json_output(decodiloco("doctor", cluster.config_path, *relay, *options))

    assert report["ok"] and "(the open run)" in report["checks"][-1]["told"]
    assert report["up_bytes_per_second"] <= line.rates["up"]
    assert report["down_bytes_per_second"] <= line.rates["down"]
    assert (report["step_source"], report["steps"]) == ("--step-seconds", 5000)
    assert report["settled"]["inner_steps"] == 64 and report["round_share"] < 1
    assert report["bound"].startswith("line") and report["merged_share"] < 0.99
    with closing(open_store(s3_url, s3_server.endpoint)) as store:
        assert store.keys("tiny/doctor/") == []
