"""The rows of each table. The fields of a row class are the table's columns and types."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from decodiloco.monitor.rounds import IncarnationFold, OfferRecord, RoundFold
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


def merge_rows(envelopes: Iterable[Envelope]) -> Iterator[MergeRow]:
    """One row per merge, by step."""
    for record in filter(None, map(RoundFold().apply, envelopes)):
        assert record.merged is not None
        merge, contributions = record.merged.event, record.with_outcome("merged")
        fates = Counter(each.fate for each in record.offers)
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
            learners=" ".join(sorted(each.event.learner for each in contributions)),
            tokens=sum(each.event.tokens for each in contributions),
            merged=fates["merged"],
            left_out=fates["left_out"],
            superseded=fates["superseded"],
            refused=fates["refused"],
            outer_gradient_norm=merge.outer_gradient_norm,
        )


def offer_rows(envelopes: Iterable[Envelope], norms_of: NormsOf | None) -> Iterator[OfferRow]:
    """One row per admitted or refused offer, by the merge that ended its round."""
    rounds = RoundFold()
    for record in filter(None, map(rounds.apply, envelopes)):
        assert record.merged is not None
        merge, weights = record.merged.event, record.weights()
        norms = norms_of(merge) if norms_of else {}
        for each in record.offers:
            yield _offer_row(each, merge.step, weights.get(each.position), norms.get(each.position))
    for each in rounds.remaining_offers():
        yield _offer_row(each, None, None, None)


def _offer_row(
    offer: OfferRecord, step: int | None, weight: float | None, norm: ContributionNorm | None
) -> OfferRow:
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
    """One row per incarnation of a learner, in the order of their joins."""
    rounds, incarnations = RoundFold(), IncarnationFold()
    fates: Counter[tuple[str, int, str]] = Counter()

    def count(offers: list[OfferRecord]) -> None:
        fates.update((each.event.learner, each.event.incarnation, each.fate) for each in offers)

    for envelope in envelopes:
        incarnations.apply(envelope)
        if record := rounds.apply(envelope):
            count(record.offers)
    count(rounds.remaining_offers())
    for each in incarnations.records:
        joined, incarnation = each.joined.event, each.joined.position
        yield IncarnationRow(
            learner=joined.learner,
            incarnation=incarnation,
            region=joined.region,
            joined_time=each.joined.time_seconds,
            ended_time=each.ended_seconds,
            status=each.status,
            reason=each.reason,
            times_lost=each.times_lost,
            optimizer_state=joined.moments.source,
            inner_steps=each.inner_steps,
            tokens=each.tokens,
            merged=fates[joined.learner, incarnation, "merged"],
            left_out=fates[joined.learner, incarnation, "left_out"],
            superseded=fates[joined.learner, incarnation, "superseded"],
            refused=fates[joined.learner, incarnation, "refused"],
            waiting=fates[joined.learner, incarnation, "waiting"],
            fingerprint=joined.fingerprint,
        )


def evaluation_rows(envelopes: Iterable[Envelope]) -> Iterator[EvaluationRow]:
    """One row per validation loss, in tape order."""
    for envelope in envelopes:
        if isinstance(event := envelope.event, EvaluationReported):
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
