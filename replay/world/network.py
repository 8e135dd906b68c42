"""Links between machines and services: delays, losses and partitions.

Each machine has two links to each service, one per direction. The network does not know what a
request means.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from decodiloco.errors import StoreUnreachable
from replay.errors import InvariantBroken
from replay.world.loop import WorldScheduler
from replay.world.process import Process
from streams.errors import Failure, ServerUnreachable

Service = Literal["nats", "store"]
Direction = Literal["to", "from"]
NetworkLink = tuple[str, Service, Direction]  # with the name of a machine

DELAY_SECONDS = 0.01
FAULT_SHARE = 0.3  # of the requests, messages or blobs that a fault hits while it lasts
SERVICES: tuple[Service, ...] = ("nats", "store")
DIRECTIONS: tuple[Direction, ...] = ("to", "from")


class RequestKind(NamedTuple):
    """A kind of request: its service, its name in branches, and its time-out."""

    service: Service
    name: str
    timeout_seconds: float


class Network:
    """All links of a world. Faults set the public attributes."""

    def __init__(self, scheduler: WorldScheduler, branches: Counter[str]) -> None:
        self.scheduler = scheduler
        self.branches = branches
        self.cuts: list[NetworkLink] = []
        self.lossy: list[RequestKind] = []
        self.late_seconds_max = 0.0  # extra delay of some messages, so that others overtake them
        self.hangs_until: dict[Service, float] = dict.fromkeys(SERVICES, 0.0)

    def delay(self, process: Process, service: Service, purpose: str) -> float:
        """How long a message to or from a service takes if it is sent now."""
        seconds = DELAY_SECONDS * (0.5 + process.draws[purpose].random())
        if self.late_seconds_max and process.draws["is late"].random() < FAULT_SHARE:
            seconds += self.late_seconds_max * process.draws["lateness"].random()
        hang_seconds = self.hangs_until[service] - self.scheduler.now
        return seconds + hang_seconds if hang_seconds > 0 else seconds

    def is_open(self, process: Process, service: Service, direction: Direction) -> bool:
        return not self.cuts or (process.machine.name, service, direction) not in self.cuts

    def request(
        self,
        process: Process,
        kind: RequestKind,
        operation: Callable[[], Any],
        settle: Callable[[Any], None],
    ) -> None:
        """Runs an operation at a service, then calls `settle` once in the process.

        `settle` gets the result, the Failure that the operation raised, or a Failure after the
        time-out. A request that timed out may have taken effect, or may still do so.
        """
        process.check_alive()
        service, name, timeout_seconds = kind
        request_seconds = self.delay(process, service, name)
        answer_seconds = self.delay(process, service, name)
        # A fault may lose the "request" or the "answer", or make the request "late"; else it is "".
        loss = self._draw_loss(process, kind) if self.is_open(process, service, "to") else "request"
        if loss == "late":
            request_seconds += timeout_seconds * (1 + process.draws["overdue"].random())
        is_in_time = request_seconds + answer_seconds < timeout_seconds
        is_answered = not loss and is_in_time and self.is_open(process, service, "from")

        def arrive() -> None:
            try:
                result = operation()
            except InvariantBroken:
                raise
            except Failure as failure:
                result = failure
            if is_answered:
                process.loop.call_later(answer_seconds, settle, result)
            else:
                self.branches[f"the answer to a call is lost: {kind.name}"] += 1

        if loss != "request":
            self.scheduler.call_later(request_seconds, arrive)
        if not is_answered:
            unreachable = StoreUnreachable if service == "store" else ServerUnreachable
            error = unreachable(f"no answer from {service} within {timeout_seconds:.0f} s")
            process.loop.call_later(timeout_seconds, settle, error)

    def _draw_loss(self, process: Process, kind: RequestKind) -> str:
        """What happens to a request: "request" or "answer" is lost, it is "late", or "" nothing."""
        if kind not in self.lossy or process.draws[f"loses {kind.name}"].random() >= FAULT_SHARE:
            return ""
        return process.draws[f"loss of {kind.name}"].choice(("request", "answer", "late"))
