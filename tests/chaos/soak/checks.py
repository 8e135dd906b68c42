"""The checks after a soak, on the tape, store and journals. Each returns figures with bounds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from decodiloco.process.progress import ignore_progress
from decodiloco.store.keys import key_of_offer
from replay.errors import InvariantBroken
from replay.invariants.checker import InvariantChecker
from replay.state.rebuild import opening_event, read_opening
from replay.tape.source import TapeSource
from replay.verify.report import COLUMNS
from replay.verify.verification import VerificationResult, verify_run
from streams.envelope import Envelope
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    DeltaRefused,
    EvaluationReported,
    Event,
    HardshipInjected,
    LearnerJoined,
    LearnerLeft,
    RunClosed,
    RunClosing,
)
from tests.chaos.soak.journal import entries

Identity = tuple[str, str, object, object]


@dataclass(frozen=True, slots=True)
class SoakFigure:
    """One line of the report: a value and its bound.

    A `timed` figure also depends on the machine, so tests do not assert it.
    """

    name: str
    found: str
    bound: str
    met: bool
    detail: str = ""
    timed: bool = False


@dataclass(frozen=True, slots=True)
class AcknowledgedMessage:
    """An acknowledged message, with (inbox sequence, tape position seen) of each stored copy."""

    identity: Identity
    copies: tuple[tuple[int, int], ...]


def acknowledged_messages(folder: Path) -> list[AcknowledgedMessage]:
    """Reads the distinct acknowledged messages from the senders' journals."""
    copies: dict[Identity, set[tuple[int, int]]] = {}
    for path in sorted((folder / "journals").glob("inbox-*.jsonl")):
        for entry in entries(path):
            incarnation = entry.get("nonce", entry.get("life"))
            identity = (entry["kind"], entry["speaker"], incarnation, entry.get("said"))
            copy = (entry["acknowledged"], entry.get("seen", 0))
            copies.setdefault(identity, set()).add(copy)
    return [AcknowledgedMessage(key, tuple(sorted(copies[key]))) for key in sorted(copies, key=str)]


def appends_of(folder: Path) -> tuple[dict[bytes, int], dict[bytes, int]]:
    """Maps digest to position for the attempted appends, and for the acknowledged ones."""
    attempted: dict[bytes, int] = {}
    acknowledged: dict[bytes, int] = {}
    for path in sorted((folder / "journals").glob("tape-*.jsonl")):
        for entry in entries(path):
            for into, name in ((attempted, "attempted"), (acknowledged, "acknowledged")):
                for digest, position in entry.get(name, ()):
                    into[bytes.fromhex(digest)] = position
    return attempted, acknowledged


def identity_on_tape(event: Event) -> Identity | None:
    """Identifies the message that an event records, if any. A refusal stands for its offer."""
    match event:
        case LearnerJoined():
            return (event.kind, event.learner, event.nonce.hex(), None)
        case DeltaOffered() | DeltaRefused():
            return ("delta_offered", event.learner, event.incarnation, event.said)
        case LearnerLeft() | CheckpointStored():
            return (event.kind, event.learner, event.incarnation, event.said)
        case HardshipInjected() | EvaluationReported():
            return (event.kind, event.speaker, event.life, event.said)
        case RunClosing():
            return (event.kind, event.speaker, event.life, event.said)
        case _:
            return None


def lost_and_duplicated(
    messages: Sequence[AcknowledgedMessage], tape: Sequence[Envelope]
) -> tuple[list[str], list[str]]:
    """Returns acknowledged messages that are missing from the tape, and those recorded twice.

    A message may be missing only if it follows the join of a newer incarnation in the inbox, is a
    join that had not seen the previous join, or follows the close and is not a `LearnerLeft`.
    """
    recorded: dict[Identity, int] = {}
    twice: list[str] = []
    incarnations: dict[str, list[tuple[int, int]]] = {}
    closed, read_to = False, 0
    for envelope in tape:
        identity = identity_on_tape(envelope.event)
        if identity is not None:
            if identity in recorded and not _of_old_incarnation(envelope.event):
                twice.append(f"{identity} at {recorded[identity]} and {envelope.position}")
            recorded[identity] = envelope.position
        closed = closed or isinstance(envelope.event, RunClosed)
        if envelope.source is None:
            continue
        if not closed:
            read_to = max(read_to, envelope.source.sequence)
        if isinstance(envelope.event, LearnerJoined):
            joined = (envelope.position, envelope.source.sequence)
            incarnations.setdefault(envelope.event.learner, []).append(joined)
    lost = []
    for message in messages:
        joins = incarnations.get(message.identity[1], ())
        late = read_to if closed and message.identity[0] != "learner_left" else None
        if message.identity not in recorded and not all(
            _excused(message.identity, copy, joins, late) for copy in message.copies
        ):
            lost.append(f"{message.identity} in copies {message.copies}")
    return lost, twice


def _of_old_incarnation(event: Event) -> bool:
    """Whether this refuses a late copy from an old incarnation, which is not a duplicate."""
    return isinstance(event, DeltaRefused) and event.reason.startswith("old incarnation")


def _excused(
    identity: Identity,
    copy: tuple[int, int],
    joins: Iterable[tuple[int, int]],
    late: int | None,
) -> bool:
    """Whether the syncer may skip this copy. `late` is the last sequence read before the close."""
    sequence, seen = copy
    if late is not None and sequence > late:
        return True
    kind, _, incarnation, _ = identity
    newer_than = seen if kind == "learner_joined" else incarnation
    assert isinstance(newer_than, int)
    return any(position > newer_than and earlier < sequence for position, earlier in joins)


def put_back_unread(
    source: TapeSource, tape: Sequence[Envelope], damaged: Mapping[str, bytes]
) -> None:
    """Repairs deltas that we damaged and no merge judged: `verify` would rightly report them."""
    events = {each.position: each.event for each in tape}
    judged = [each.position for event in events.values() for each in getattr(event, "left_out", ())]
    judged += [at for event in events.values() for at in getattr(event, "contributions", ())]
    opened = opening_event(tape[0], source)
    with closing(source.open_store(opened)) as store:
        for key in damaged.keys() - {key_of_offer(opened.run, events[at]) for at in judged}:
            store.delete(key)
            store.put(key, [damaged[key]])


def invariants_hold(source: TapeSource, folder: Path) -> tuple[SoakFigure, Mapping[str, int]]:
    """Checks every invariant on the tape, the blobs and the syncers' journals."""
    tape = list(source.envelopes())
    opened = opening_event(tape[0], source)
    try:
        with closing(source.open_store(opened)) as store:
            invariants = InvariantChecker(read_opening(store, opened), store)
            for envelope in tape:
                invariants.check(envelope)
            invariants.finish(*appends_of(folder))
    except InvariantBroken as broken:
        return SoakFigure("invariants", "one broke", "all hold", False, str(broken)), {}
    counts = {name: count for name, count in sorted(invariants.counts().items()) if count}
    return SoakFigure("invariants", f"{len(counts)} checked, all hold", "all hold", True), counts


def verification_figures(source: TapeSource) -> tuple[SoakFigure, SoakFigure, VerificationResult]:
    """Runs `replay verify` in this process and checks that the token accounts add up."""
    proof = verify_run(source, 1, ignore_progress)
    difference = proof.first_difference
    detail = "" if difference is None else f"position {difference.position}: {difference.what}"
    found = f"{proof.merges_checked} of {proof.merges} merges, {proof.events} events"
    verified = SoakFigure("replay verify", found, "agrees", proof.ok and proof.closed, detail)
    odd = [
        f"{row.learner}, fragment {row.fragment}: {row.tokens_by_outcome} of {row.trained}"
        for row in proof.token_accounts
        if sum(row.tokens_by_outcome[name] for name in COLUMNS) != row.trained
    ]
    rows = f"{len(proof.token_accounts) - len(odd)} of {len(proof.token_accounts)} rows"
    adds_up = SoakFigure(
        "tokens add up", rows, "all", bool(proof.token_accounts) and not odd, "; ".join(odd)
    )
    return verified, adds_up, proof


def same_final_model(tape: Sequence[Envelope], learners: Sequence[str]) -> SoakFigure:
    """Every learner left with exactly the model that the run was closed with."""
    closed = [each.event for each in tape if isinstance(each.event, RunClosed)]
    left = {
        each.event.learner: each.event.digest
        for each in tape
        if isinstance(each.event, LearnerLeft) and each.event.reason == "finished"
    }
    same = [name for name in learners if closed and left.get(name) == closed[0].digest]
    return SoakFigure(
        "learners that end with the run's model",
        f"{len(same)} of {len(learners)}",
        "all",
        len(same) == len(learners),
        ", ".join(sorted(set(learners) - set(same))),
    )


def faults_recorded(tape: Sequence[Envelope], faults: int) -> SoakFigure:
    """Every injected fault is recorded on the tape."""
    count = sum(isinstance(each.event, HardshipInjected) for each in tape)
    return SoakFigure("faults recorded on the tape", f"{count} of {faults}", "all", count == faults)


def none_lost(folder: Path, tape: Sequence[Envelope]) -> list[SoakFigure]:
    """Compares the tape with the journals of all senders and syncers."""
    messages = acknowledged_messages(folder)
    lost, twice = lost_and_duplicated(messages, tape)
    attempted, acknowledged = appends_of(folder)
    recorded = {envelope.digest for envelope in tape}
    gone = sum(digest not in recorded for digest in acknowledged)
    return [
        SoakFigure(
            f"acknowledged messages lost, of {len(messages)}", str(len(lost)), "0", not lost,
            "; ".join(lost[:3]),
        ),
        SoakFigure("duplicate messages", str(len(twice)), "0", not twice, "; ".join(twice[:3])),
        SoakFigure(
            "acknowledged events lost", str(gone), "0", bool(acknowledged) and gone == 0,
            f"{gone} of {len(acknowledged)} in the syncers' journals",
        ),
        SoakFigure(
            "records that nobody sent",
            str(sum(each.digest not in attempted for each in tape[1:])),
            "0",
            all(each.digest in attempted for each in tape[1:]),
        ),
    ]  # fmt: skip
