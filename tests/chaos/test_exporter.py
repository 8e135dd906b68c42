"""The metrics exporter on a real run."""

from __future__ import annotations

import json
import signal
import urllib.request

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.chaos.cluster import (
    ForkedCluster,
    assert_error,
)
from tests.support.forked import decodiloco
from tests.support.process_cluster import until

pytestmark = pytest.mark.long


class ExporterProcess:
    """An exporter process and a client for its metrics."""

    def __init__(self, cluster: ForkedCluster, name: str) -> None:
        self._log = cluster.folder / f"{name}.log"
        options = ("--listen", "127.0.0.1:0")
        cluster.launch(name, "decodiloco.cli", "exporter", cluster.config_path, *options)
        self.process = cluster.processes[name]

    def serves(self) -> bool:
        return self._address() is not None

    def value(self, name: str, **labels: str) -> float | None:
        """The current value of a series, or None if it is absent."""
        address = self._address()
        assert address is not None
        with urllib.request.urlopen(address, timeout=10) as page:
            text = page.read().decode()
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                if sample.name == f"decodiloco_{name}" and labels.items() <= sample.labels.items():
                    return float(sample.value)
        return None

    def _address(self) -> str | None:
        for line in self._log.read_text(encoding="utf-8").splitlines():
            entry = json.loads(line)
            if entry.get("event") == "serving metrics":
                return str(entry["at"])
        return None


async def test_the_exporter_reports_merges_a_dead_syncer_and_a_dead_server(tmp_path):
    with ForkedCluster(tmp_path) as cluster:
        cluster.start_all()
        exporter = ExporterProcess(cluster, "exporter")
        await until(exporter.serves, "it serves")

        await until(lambda: (exporter.value("step") or 0) >= 6, "six merges")
        assert exporter.value("syncer_is_leader", syncer="one") == 1
        await until(lambda: exporter.value("learner_heard", learner="a") == 1, "a heartbeat of a")
        assert exporter.value("closed") == 0
        await until(  # stream sizes are polled only every few seconds
            lambda: (exporter.value("stream_bytes", stream="TAPE_tiny") or 0) > 1000, "its size"
        )
        assert exporter.value("tape_lag_facts", component="exporter") is not None

        cluster.processes["one"].kill()
        await until(
            lambda: exporter.value("syncer_is_leader", syncer="one") == 0,
            "the syncer is reported down",
        )
        merged = exporter.value("merges_total", fragment="0")
        position = exporter.value("tape_position")
        again = ExporterProcess(cluster, "again")
        await until(again.serves, "another serves")
        await until(lambda: again.value("tape_position") == position, "it has read the tape")
        assert again.value("merges_total", fragment="0") == merged

        cluster.server.kill()
        await until(lambda: exporter.value("connected") == 0, "the server is reported down")
        for each in (exporter, again):
            each.process.send_signal(signal.SIGTERM)
            assert each.process.wait(20) == 0


def test_an_exporter_that_cannot_listen_reports_it_in_one_line(tmp_path):
    with ForkedCluster(tmp_path) as cluster:
        taken = cluster.server.url.removeprefix("nats://")
        done = decodiloco("exporter", tmp_path, "--listen", taken)
    assert_error(done, 2, f"--listen {taken}")
    assert "choose another" in done.stderr
