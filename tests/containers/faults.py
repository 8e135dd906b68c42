"""Faults to inject into a container. Each is reported to the run's inbox first."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable

from tests.containers.cluster import ComposeCluster

OUTAGE_SECONDS = 3.0  # longer than the silence after which a standby takes over

ContainerFault = Callable[[ComposeCluster, str], None]


def killed(cluster: ComposeCluster, service: str) -> None:
    """Kill the container and start it again."""
    engine, name = cluster.project.engine, cluster.project.container(service)
    engine.run("kill", "--signal", "KILL", name)
    engine.run("start", name)


def crashed(cluster: ComposeCluster, service: str) -> None:
    """Kill the main process; the compose file's restart policy restarts it."""
    os.kill(cluster.project.process(service), signal.SIGKILL)


def paused(cluster: ComposeCluster, service: str) -> None:
    engine, name = cluster.project.engine, cluster.project.container(service)
    engine.run("pause", name)
    time.sleep(OUTAGE_SECONDS)
    engine.run("unpause", name)


def cut_off(cluster: ComposeCluster, service: str) -> None:
    """Disconnect the container for a few seconds. It returns with a new address."""
    engine, name = cluster.project.engine, cluster.project.container(service)
    engine.run("network", "disconnect", "--force", cluster.project.network, name)
    time.sleep(OUTAGE_SECONDS)
    engine.run("network", "connect", "--alias", service, cluster.project.network, name)


def restarted(cluster: ComposeCluster, service: str) -> None:
    engine, name = cluster.project.engine, cluster.project.container(service)
    engine.run("restart", "--time", "10", name)


def start_if_exited(cluster: ComposeCluster, service: str) -> None:
    """Podman leaves a container stopped if a server was down when it exited."""
    if cluster.project.state(service) == "exited":
        cluster.project.engine.run("start", cluster.project.container(service))
        print(f"started manually: {service}", flush=True)


def inject(cluster: ComposeCluster, fault: ContainerFault, service: str) -> str:
    """Report and inject a fault; return a line for the test's output."""
    cluster.report_fault(fault.__name__, service)
    fault(cluster, service)
    return f"{fault.__name__} {service}"
