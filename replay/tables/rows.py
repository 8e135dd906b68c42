"""The rows of each table. The fields of a row class are the table's columns and types."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from decodiloco.monitor.rounds import IncarnationFold, OfferRecord, RoundFold, RoundRecord
from streams.envelope import Envelope
from streams.events import DeltaOffered, EvaluationReported, FragmentMerged

if TYPE_CHECKING:
    from replay.tables.norms import ContributionNorm

NormsOf = Callable[[FragmentMerged], Mapping[int, "ContributionNorm"]]


class MergeRow(NamedTuple):
    """A merge. The waits are summed over its attempts."""

    step: int
    position: int
    time: float
    round: int
    fragment: int
    version: int
    attempts: int
    reason: str | None
    quorum_seconds: float | None
    grace_seconds: float | None
    merge_seconds: float
    learners: str
    tokens: int
    merged: int
    left_out: int
    superseded: int
    refused: int
    outer_gradient_norm: float


class OfferRow(NamedTuple):
    """An offer. The tape has no loss, times or size of a refused one."""

    position: int
    time: float
    learner: str
    incarnation: int
    round: int
    fragment: int
    learner_step: int
    inner_steps: int
    tokens: int
    base_version: int | None
    loss: float | None
    step_seconds: float | None
    upload_seconds: float | None
    bytes: int | None
    fate: str
    reason: str
    doubted: bool
    step: int | None
    weight: float | None
    norm: float | None
    clipped_tensors: int | None


class IncarnationRow(NamedTuple):
    """An incarnation. Steps and tokens count from its join to its last message."""

    learner: str
    incarnation: int
    region: str
    joined_time: float
    ended_time: float | None
    status: str
    reason: str
    times_lost: int
    optimizer_state: str
    inner_steps: int
    tokens: int
    merged: int
    left_out: int
    superseded: int
    refused: int
    waiting: int
    fingerprint: str


class EvaluationRow(NamedTuple):
    """A validation loss. Only losses of one `dataset_digest` are comparable."""

    step: int
    position: int
    time: float
    evaluator: str
    tokens: int
    loss: float
    dataset_digest: str
    score: float | None  # if the loss is a negated one


def _merged_rounds(rounds: RoundFold, envelopes: Iterable[Envelope]) -> Iterator[RoundRecord]:
    """Feeds the tape to `rounds`, and yields each round as it is merged."""
    for envelope in envelopes:
        if record := rounds.apply(envelope):
            yield record


def merge_rows(envelopes: Iterable[Envelope]) -> Iterator[MergeRow]:
    """Yields a table row for each merge: its timing, and its deltas counted by outcome."""
    for record in _merged_rounds(RoundFold(), envelopes):
        assert record.merged is not None
        merge = record.merged.event
        contributions = record.with_outcome("merged")
        outcomes = Counter(offer.fate for offer in record.offers)
        yield MergeRow(
            step=merge.step,
            position=record.merged.position,
            time=record.merged.time_seconds,
            round=record.round,
            fragment=record.fragment,
            version=record.version,
            attempts=len(record.attempts),
            reason=record.attempts[-1].closed.event.reason if record.attempts else None,
            quorum_seconds=record.quorum_seconds,
            grace_seconds=record.grace_seconds,
            merge_seconds=merge.merge_seconds,
            learners=" ".join(sorted(offer.event.learner for offer in contributions)),
            tokens=sum(offer.event.tokens for offer in contributions),
            merged=outcomes["merged"],
            left_out=outcomes["left_out"],
            superseded=outcomes["superseded"],
            refused=outcomes["refused"],
            outer_gradient_norm=merge.outer_gradient_norm,
        )


def offer_rows(envelopes: Iterable[Envelope], norms_of: NormsOf | None) -> Iterator[OfferRow]:
    """Yields a table row for each submitted delta, once its round is merged or the tape ends.

    `norms_of` gives the norms of a merge's deltas; without it, those columns are empty.
    """
    rounds = RoundFold()
    for record in _merged_rounds(rounds, envelopes):
        assert record.merged is not None
        merge = record.merged.event
        weights = record.weights()
        norms = norms_of(merge) if norms_of else {}
        for offer in record.offers:
            yield _offer_row(
                offer, merge.step, weights.get(offer.position), norms.get(offer.position)
            )
    for offer in rounds.remaining_offers():
        yield _offer_row(offer, step=None, weight=None, norm=None)


def _offer_row(
    offer: OfferRecord, step: int | None, weight: float | None, norm: ContributionNorm | None
) -> OfferRow:
    """The row of an offer; `step`, `weight` and `norm` are those of its merge, if it had one."""
    event = offer.event
    admitted = event if isinstance(event, DeltaOffered) else None
    return OfferRow(
        position=offer.position,
        time=offer.time_seconds,
        learner=event.learner,
        incarnation=event.incarnation,
        round=event.round,
        fragment=event.fragment,
        learner_step=event.learner_step,
        inner_steps=event.inner_steps,
        tokens=event.tokens,
        base_version=admitted.base_version if admitted else None,
        loss=admitted.loss if admitted else None,
        step_seconds=admitted.step_seconds if admitted else None,
        upload_seconds=admitted.upload_seconds if admitted else None,
        bytes=admitted.manifest.bytes if admitted else None,
        fate=offer.fate,
        reason=offer.reason,
        doubted=offer.doubted,
        step=step,
        weight=weight,
        norm=norm.norm if norm else None,
        clipped_tensors=norm.clipped_tensors if norm else None,
    )


def incarnation_rows(envelopes: Iterable[Envelope]) -> Iterator[IncarnationRow]:
    """Yields a table row for each start of a learner, with its deltas counted by outcome."""
    rounds = RoundFold()
    incarnations = IncarnationFold()
    outcomes: Counter[tuple[str, int, str]] = Counter()

    def count(offers: list[OfferRecord]) -> None:
        outcomes.update(
            (offer.event.learner, offer.event.incarnation, offer.fate) for offer in offers
        )

    for envelope in envelopes:
        incarnations.apply(envelope)
        if record := rounds.apply(envelope):
            count(record.offers)
    count(rounds.remaining_offers())
    for history in incarnations.records:
        joined = history.joined.event
        incarnation = history.joined.position
        yield IncarnationRow(
            learner=joined.learner,
            incarnation=incarnation,
            region=joined.region,
            joined_time=history.joined.time_seconds,
            ended_time=history.ended_seconds,
            status=history.status,
            reason=history.reason,
            times_lost=history.times_lost,
            optimizer_state=joined.moments.source,
            inner_steps=history.inner_steps,
            tokens=history.tokens,
            merged=outcomes[joined.learner, incarnation, "merged"],
            left_out=outcomes[joined.learner, incarnation, "left_out"],
            superseded=outcomes[joined.learner, incarnation, "superseded"],
            refused=outcomes[joined.learner, incarnation, "refused"],
            waiting=outcomes[joined.learner, incarnation, "waiting"],
            fingerprint=joined.fingerprint,
        )


def evaluation_rows(envelopes: Iterable[Envelope]) -> Iterator[EvaluationRow]:
    """One row per validation loss, in tape order."""
    for envelope in envelopes:
        event = envelope.event
        if isinstance(event, EvaluationReported):
            yield EvaluationRow(
                step=event.step,
                position=envelope.position,
                time=envelope.time_seconds,
                evaluator=event.speaker,
                tokens=event.tokens,
                loss=event.loss,
                dataset_digest=event.dataset_digest.hex(),
                score=-event.loss if event.is_score else None,
            )
