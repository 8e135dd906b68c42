"""The scripted senders of a world: the operator, an evaluator and the reports of faults."""

from __future__ import annotations

from collections import Counter
from typing import Any

from replay.world.cluster import WorldCluster
from streams.codec import encode_event
from streams.events import (
    EvaluationReported,
    HardshipInjected,
    RunClosing,
)
from streams.heartbeats import Heartbeat

EVALUATION_SECONDS = 17

DUPLICATE_EVERY = 3  # every third evaluation is sent twice


class WorldClients:
    """Scripted senders that do not train: the operator, an evaluator and the fault injector.

    They run beside the server, so their messages always reach the inbox.
    """

    def __init__(self, cluster: WorldCluster) -> None:
        self._cluster = cluster
        self._sent: Counter[str] = Counter()
        self._has_sent_final = False

    def run_evaluator(self, second: int = 1) -> None:
        """Plays one second of a scripted evaluator, and schedules the next.

        It sends a heartbeat each second and an evaluation now and then. It stops once its
        evaluation of the final model is on the tape.
        """
        cluster = self._cluster
        if self._has_sent_final and self._sent["evaluator"] in self._recorded_evaluations():
            return
        cluster.server.publish(Heartbeat("evaluator", "evaluator", {}))
        if second % EVALUATION_SECONDS == 0 and not self._has_sent_final:
            self._evaluate()
        cluster.scheduler.call_later(1.0, self.run_evaluator, second + 1)

    def check_evaluations(self) -> None:
        """Checks at the end of a run that each evaluation which was sent is on the tape once.

        They are compared by their message numbers, 1 to n.
        """
        checks = self._cluster.checks
        recorded = self._recorded_evaluations()
        # A final evaluation that was never sent is missing too.
        count = self._sent["evaluator"] + (0 if self._has_sent_final else 1)
        expected = list(range(1, count + 1))
        fault = f"the tape has evaluations {recorded} of {len(expected)}"
        checks.messages.require(recorded == expected, fault, checks.position)

    def request_close(self) -> None:
        self._put(RunClosing(**self._next_of("operator"), reason="asked"))

    def report_fault(self, kind: str, name: str) -> None:
        sender = self._next_of("injector")
        seed = self._cluster.scenario.seed
        self._put(HardshipInjected(**sender, hardship=kind, target=name, seed=seed))

    def _evaluate(self) -> None:
        """Sends a dummy evaluation of the newest model, sometimes twice to test deduplication."""
        ledger = self._cluster.checks.tape.ledger
        self._has_sent_final = ledger.closed is not None
        message = EvaluationReported(
            **self._next_of("evaluator"),
            step=ledger.step,
            versions=tuple(ledger.versions),
            tokens=ledger.tokens,
            loss=1.0,
            dataset_digest=bytes(32),
        )
        self._put(message)
        sequence_number = message.said
        if sequence_number % DUPLICATE_EVERY == 0:
            self._put(message)

    def _recorded_evaluations(self) -> list[int]:
        events = (envelope.event for envelope in self._cluster.checks.records)
        return [event.said for event in events if type(event) is EvaluationReported]

    def _next_of(self, sender: str) -> dict[str, Any]:
        self._sent[sender] += 1
        return {"speaker": sender, "life": 1, "said": self._sent[sender]}

    def _put(self, message: EvaluationReported | HardshipInjected | RunClosing) -> None:
        region = self._cluster.opening.run.regions[-1]
        self._cluster.server.put(region, message.speaker, message.kind, encode_event(message))
