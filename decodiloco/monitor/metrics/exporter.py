"""`decodiloco exporter`: follow a run's tape and serve its metrics over HTTP."""

from __future__ import annotations

import asyncio
import platform
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing, closing, contextmanager
from functools import lru_cache
from importlib.metadata import version

from prometheus_client import start_http_server
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector, CollectorRegistry

from decodiloco.config.times import DISK_PROBE_SECONDS
from decodiloco.connect.run_connection import RunAddress, RunConnection, connect_run
from decodiloco.health.growth import DiskSpace
from decodiloco.monitor.metrics.families import FAMILIES, PREFIX, Family
from decodiloco.monitor.metrics.values import (
    Histogram,
    Observations,
    RunCounters,
    Values,
    metric_values,
)
from decodiloco.monitor.status.probes import DiskProbe
from decodiloco.monitor.status.reader import HeartbeatMonitor
from decodiloco.process.logs import get_logger
from streams.errors import ServerUnreachable, TransientError, UsageError, os_errors_as
from streams.nats.link import ApiError
from streams.nats.stream_sizes import StreamSize, read_stream_sizes

METRICS_REFRESH_SECONDS = 1.0  # for the next update of the metrics; then: a new page
METRICS_SIZES_REFRESH_SECONDS = 5.0  # for the next query of stream sizes; then: a new page


class MetricsPage(Collector):
    """The newest metrics. They change all at once, so that a scrape sees one moment."""

    def __init__(self, run: str) -> None:
        self._run = run
        self._metrics: tuple[Metric, ...] = ()

    def collect(self) -> Iterator[Metric]:
        """Called by Prometheus for each scrape."""
        yield from self._metrics

    def update(self, values: Values, histograms: Mapping[str, Histogram]) -> None:
        """Replace the metrics. Every name must be in FAMILIES."""
        unknown = {*values, *histograms} - {family.name for family in FAMILIES}
        assert not unknown, f"not in families.py: {sorted(unknown)}"
        self._metrics = tuple(
            self._histogram_metric(family, histograms[family.name])
            if family.kind == "histogram"
            else self._value_metric(family, values[family.name])
            for family in FAMILIES
            if family.name in (histograms if family.kind == "histogram" else values)
        )

    def _value_metric(self, family: Family, values: dict[tuple[str, ...], float]) -> Metric:
        of_kind = CounterMetricFamily if family.kind == "counter" else GaugeMetricFamily
        metric = of_kind(PREFIX + family.name, family.help, labels=("run", *family.labels))
        for labels, value in values.items():
            metric.add_metric((self._run, *labels), value)
        return metric

    def _histogram_metric(self, family: Family, histogram: Histogram) -> Metric:
        metric = HistogramMetricFamily(PREFIX + family.name, family.help, labels=("run",))
        metric.add_metric((self._run,), list(histogram.cumulative()), histogram.sum)
        return metric


async def serve_metrics(address: RunAddress, listen: str, nats_disks: Sequence[str] = ()) -> None:
    """Serve the metrics of a run on `listen` (HOST:PORT) until cancelled.

    Raises UsageError if the address cannot be used, and any error that ends the tape.
    """
    host, port = parse_listen_address(listen)
    async with connect_run(address, "exporter") as connection:
        counters, monitor = (
            RunCounters(connection.opening),
            HeartbeatMonitor(connection.opening.run.times),
        )
        last = await connection.tape.last()
        async with aclosing(connection.tape.follow(0)) as envelopes:
            while counters.state.position < last:
                counters.apply(await anext(envelopes))
            page = MetricsPage(address.run)
            probe = DiskProbe(address, connection.store.url, nats_disks)
            with closing(probe), _http_server(page, host, port) as url:
                get_logger("exporter").info("serving metrics", at=url, position=last)
                async with asyncio.TaskGroup() as group:
                    group.create_task(monitor.listen(connection.heartbeats), name="heartbeats")
                    group.create_task(
                        _refresh_page(connection, counters, monitor, page, probe),
                        name="metrics page",
                    )
                    async for envelope in envelopes:
                        counters.apply(envelope)


def parse_listen_address(text: str) -> tuple[str, int]:
    """Host and port from HOST:PORT or [HOST]:PORT. With port 0 the system chooses one."""
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdecimal() or int(port) > 65535:
        raise UsageError(f"--listen {text!r}: write it as HOST:PORT, such as 0.0.0.0:9464")
    return host.strip("[]"), int(port)


@contextmanager
def _http_server(page: MetricsPage, host: str, port: int) -> Iterator[str]:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(page)
    with os_errors_as(UsageError, f"--listen {host}:{port}", "choose another address or port"):
        server, thread = start_http_server(port, host, registry)
    try:
        yield f"http://{host}:{server.server_port}/metrics"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


async def _refresh_page(
    connection: RunConnection,
    counters: RunCounters,
    monitor: HeartbeatMonitor,
    page: MetricsPage,
    probe: DiskProbe,
) -> None:
    sizes: tuple[StreamSize, ...] = ()
    disks: list[DiskSpace] = []
    measured_seconds = float("-inf")
    while True:
        if time.monotonic() - measured_seconds >= METRICS_SIZES_REFRESH_SECONDS:
            sizes, disks = await asyncio.gather(
                _stream_sizes(connection), probe.measure(DISK_PROBE_SECONDS, _log_missing_disk)
            )
            measured_seconds = time.monotonic()
        observed = Observations(
            now_seconds=time.time(),
            connected=connection.connection.is_healthy(),
            heartbeats=monitor.recent(),
            streams=sizes,
            disks=disks,
            build=(version("decodiloco"), platform.python_version()),
        )
        page.update(metric_values(counters, observed), counters.histograms)
        await asyncio.sleep(METRICS_REFRESH_SECONDS)


async def _stream_sizes(connection: RunConnection) -> tuple[StreamSize, ...]:
    """The sizes of the streams that answer now; an old size would be misread as the current one."""
    link, run = connection.connection.link, connection.opening.run
    try:
        return await read_stream_sizes(link, run.name, run.regions, _log_missing_size)
    except (ApiError, ServerUnreachable) as error:
        get_logger("exporter").warning("cannot read the sizes of streams", error=str(error))
        return ()


@lru_cache(64)  # once for each disk and reason
def _log_missing_disk(disk: str, why: str) -> None:
    get_logger("exporter").warning("cannot measure a disk", disk=disk, error=why)


def _log_missing_size(stream: str, error: TransientError) -> None:
    get_logger("exporter").warning("cannot read a stream's size", stream=stream, error=str(error))
