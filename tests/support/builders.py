"""Deterministic event builders with valid defaults: `offered("a", fragment=2, tokens=900)`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from blake3 import blake3

from decodiloco.config import OuterConfig, RunConfig
from decodiloco.protocol.state import RULES_VERSION
from streams import event_parts, events
from streams.codec import make_envelope
from streams.envelope import Envelope, Source, genesis_digest
from streams.events import Event
from streams.manifest import Manifest

RUN = "trial"


def _build(model: Any, overrides: dict[str, object], /, **defaults: object) -> Any:
    return model.model_validate(defaults | overrides)


def digest(name: str) -> bytes:
    return blake3(name.encode()).digest()


def manifest(name: str = "blob", size_bytes: int = 4096, codec: str = "fp32") -> Manifest:
    """The manifest of a blob that is in no store."""
    return Manifest(bytes=size_bytes, digest=digest(name), codec=codec)


def opened(run: str = RUN, **fields: object) -> events.RunOpened:
    return _build(
        events.RunOpened,
        fields,
        run=run,
        config_digest=digest("config"),
        layout_digest=digest("layout"),
        store="memory://trial",
        opening=manifest("opening", codec="msgpack"),
        rules=RULES_VERSION,
    )


def joined(learner: str = "a", **fields: object) -> events.LearnerJoined:
    """A first incarnation; its nonce is derived from the learner id."""
    return _build(
        events.LearnerJoined,
        fields,
        learner=learner,
        slot=0,
        nonce=digest(f"life of {learner}")[:16],
        seen=1,
        region="home",
        layout_digest=digest("layout"),
        fingerprint="test",
        cursor=b"",
        learner_step=0,
        tokens_trained=0,
        versions=(0, 0, 0, 0),
        moments=event_parts.Moments(source="zero", age_steps=0),
    )


def adopted(fragment: int = 0, version: int = 1, **fields: object) -> event_parts.Adoption:
    return _build(
        event_parts.Adoption,
        fields,
        fragment=fragment,
        version=version,
        learner_step=4,
        tokens_trained=400,
        fetch_seconds=0.25,
    )


def left(learner: str = "a", **fields: object) -> events.LearnerLeft:
    return _build(
        events.LearnerLeft,
        fields,
        learner=learner,
        incarnation=3,
        said=2,
        seen=1,
        reason="finished",
        learner_step=8,
        tokens_trained=800,
        cursor=b"",
        adopted=(),
        digest=digest("model"),
    )


def lost(learner: str = "a", **fields: object) -> events.LearnerLost:
    return _build(
        events.LearnerLost,
        fields,
        learner=learner,
        incarnation=3,
        reason="silent",
        silent_seconds=10.0,
    )


def round_opened(round: int = 0, fragment: int = 0, version: int = 1, **fields: object) -> Event:
    return _build(
        events.RoundOpened,
        fields,
        round=round,
        fragment=fragment,
        version=version,
        pace_seconds=1.0,
        grace_seconds_max=0.5,
        tokens=0,
    )


def offered(
    learner: str = "a", round: int = 0, fragment: int = 0, tokens: int = 400, **fields: object
) -> events.DeltaOffered:
    """An offer of four steps. Its manifest depends on learner, fragment and step."""
    step = fields.get("learner_step", 4)
    name = f"delta {learner} f{fragment} step {step}"
    return _build(
        events.DeltaOffered,
        fields,
        learner=learner,
        incarnation=3,
        said=1,
        seen=4,
        round=round,
        fragment=fragment,
        base_version=0,
        learner_step=4,
        inner_steps=4,
        tokens=tokens,
        tokens_trained=tokens,
        step_seconds=1.0,
        upload_seconds=0.5,
        loss=4.25,
        cursor=b"",
        adopted=(),
        manifest=manifest(name, codec="bf16"),
    )


def refused(learner: str = "a", reason: str = "unknown base version", **fields: object) -> Event:
    return _build(
        events.DeltaRefused,
        fields,
        learner=learner,
        incarnation=3,
        said=1,
        round=0,
        fragment=0,
        learner_step=4,
        inner_steps=4,
        tokens=400,
        tokens_trained=400,
        reason=reason,
    )


def message_refused(source: str = "in.trial.home.a.delta_offered", **fields: object) -> Event:
    return _build(events.MessageRefused, fields, source=source, reason="not msgpack", count=1)


def window_closed(
    round: int = 0,
    fragment: int = 0,
    version: int = 1,
    offers: Iterable[int] = (5,),
    **fields: object,
) -> events.WindowClosed:
    return _build(
        events.WindowClosed,
        fields,
        round=round,
        fragment=fragment,
        version=version,
        offers=tuple(offers),
        superseded=(),
        reason="every live learner has answered",
        quorum_seconds=1.0,
        waited_seconds=1.0,
    )


def merged(
    round: int = 0,
    fragment: int = 0,
    version: int = 1,
    contributions: Iterable[int] = (5,),
    **fields: object,
) -> events.FragmentMerged:
    """Its manifests depend on fragment and version."""
    name = f"f{fragment} version {version}"
    return _build(
        events.FragmentMerged,
        fields,
        round=round,
        fragment=fragment,
        version=version,
        step=round + 1,
        contributions=tuple(contributions),
        left_out=(),
        parameters=manifest(f"parameters {name}"),
        momentum=manifest(f"momentum {name}"),
        report=manifest(f"report {round}", codec="msgpack"),
        outer_gradient_norm=0.125,
        merge_seconds=0.25,
        state_digest=digest("state"),
    )


def left_out(position: int = 5, reason: str = "the blob is missing") -> event_parts.LeftOut:
    return event_parts.LeftOut(position=position, reason=reason)


def abandoned(round: int = 0, **fields: object) -> events.MergeAbandoned:
    return _build(events.MergeAbandoned, fields, round=round, left_out=(left_out(),))


def evaluated(loss: float = 3.5, speaker: str = "evaluator", **fields: object) -> Event:
    return _build(
        events.EvaluationReported,
        fields,
        speaker=speaker,
        life=7,
        said=1,
        step=4,
        versions=(1, 1, 1, 1),
        tokens=1600,
        loss=loss,
        dataset_digest=digest("text"),
    )


def checkpointed(learner: str = "a", learner_step: int = 4, **fields: object) -> Event:
    return _build(
        events.CheckpointStored,
        fields,
        learner=learner,
        incarnation=3,
        said=2,
        learner_step=learner_step,
        step=1,
        manifest=manifest(f"checkpoint {learner} {learner_step}", codec="fp32"),
    )


def written(learner: str = "a", learner_step: int = 4, **fields: object) -> Event:
    return _build(
        events.CheckpointWritten,
        fields,
        learner=learner,
        incarnation=3,
        said=2,
        learner_step=learner_step,
        tokens_trained=100 * learner_step,
        step=1,
        manifest=manifest(f"checkpoint {learner} {learner_step}", codec="raw"),
    )


def snapshot_stored(position: int = 8) -> events.SnapshotStored:
    return events.SnapshotStored(
        position=position, manifest=manifest(f"snapshot {position}", codec="msgpack")
    )


def horizon_raised(position: int = 8, *kept: int) -> events.HorizonRaised:
    stored = snapshot_stored(position)
    return events.HorizonRaised(position=position, snapshot=stored.manifest, kept=kept)


def version_stored(fragment: int = 0, version: int = 1, replaces: int = 0) -> events.VersionStored:
    momentum = merged().momentum
    return events.VersionStored(
        fragment=fragment, version=version, momentum=momentum, replaces=replaces
    )


def swept(position: int = 8) -> events.StoreSwept:
    return events.StoreSwept(position=position, blobs=3, bytes=12288)


def metric_reported(step: int = 0) -> events.MetricReported:
    return events.MetricReported(
        speaker="a", life=10, said=1, step=step, tokens=0, name="accuracy", value=0.75
    )


def buffers_stored(step: int = 0) -> events.BuffersStored:
    return events.BuffersStored(speaker="a", life=9, said=1, step=step, manifest=manifest())


def retention(keep_merges: int = 2, said: int = 1) -> events.RetentionAsked:
    return events.RetentionAsked(speaker="operator", life=9, said=said, keep_merges=keep_merges)


def took_over(syncer: str = "syncer-1", fence: int = 1, **fields: object) -> events.SyncerTookOver:
    return _build(
        events.SyncerTookOver,
        fields,
        syncer=syncer,
        fence=fence,
        rules=RULES_VERSION,
        self_test=digest("merge v1"),
        fingerprint="test",
    )


def given_up(position: int = 1, **fields: object) -> events.EventsGivenUp:
    return _build(events.EventsGivenUp, fields, position=position, lost_position=90, lost_round=9)


def quorum_changed(quorum: int = 1, **fields: object) -> events.QuorumChanged:
    return _build(events.QuorumChanged, fields, quorum=quorum, configured=2, reason="quarantine")


def settings_changed(round: int, **values: str) -> events.SettingsChanged:
    """`codecs__delta="q2"` sets `codecs.delta`."""
    changed = tuple(
        event_parts.ChangedSetting(key=key.replace("__", "."), value=value)
        for key, value in values.items()
    )
    return events.SettingsChanged(speaker="syncer-1", round=round, values=changed, reason="slow")


def fault_injected(kind: str = "kill", target: str = "learner a", **fields: object) -> Event:
    return _build(
        events.HardshipInjected,
        fields,
        speaker="injector",
        life=7,
        said=1,
        hardship=kind,
        target=target,
        seed=0,
    )


def closing(
    reason: str = "asked", speaker: str = "operator", **fields: object
) -> events.RunClosing:
    return _build(events.RunClosing, fields, speaker=speaker, life=7, said=1, reason=reason)


def closed(reason: str = "asked", **fields: object) -> events.RunClosed:
    return _build(
        events.RunClosed,
        fields,
        reason=reason,
        step=4,
        tokens=1600,
        versions=(1, 1, 1, 1),
        digest=digest("model"),
    )


def one_of_each() -> tuple[Event, ...]:
    """One event of every kind, in a plausible order."""
    return (
        opened(),
        took_over(),
        joined(),
        round_opened(),
        offered(adopted=(adopted(),)),
        refused(),
        message_refused(),
        window_closed(),
        merged(left_out=(left_out(6),)),
        version_stored(),
        abandoned(),
        evaluated(),
        checkpointed(),
        written(said=3, held=(adopted(),)),
        snapshot_stored(),
        horizon_raised(8, 5),
        swept(),
        retention(),
        buffers_stored(),
        metric_reported(),
        given_up(),
        fault_injected(),
        lost(),
        quorum_changed(),
        settings_changed(2, inner_steps="8"),
        closing(),
        closed(),
        left(),
    )


def tape_of(
    history: Iterable[Event], run: str = RUN, writer: str = "syncer-1"
) -> tuple[Envelope, ...]:
    """Chains events into a tape, from position 1; a record's time equals its position.

    A `SyncerTookOver` sets fence and writer for itself and the records after it.
    """
    tape: list[Envelope] = []
    previous, fence = genesis_digest(run), 0
    for position, event in enumerate(history, 1):
        if isinstance(event, events.SyncerTookOver):
            fence, writer = event.fence, event.syncer
        tape.append(make_envelope(position, previous, fence, writer, None, float(position), event))
        previous = tape[-1].digest
    return tuple(tape)


def sealed(event: Event, position: int = 1, source: Source | None = None) -> Envelope:
    """A single record at any position, chained to a made-up digest."""
    return make_envelope(position, digest("parent"), 1, "syncer-1", source, float(position), event)


def with_paper_outer(run: RunConfig) -> RunConfig:
    """For an opening that is built by hand, which needs numbers in place of "auto"."""
    outer = {"lr": 0.7, "momentum": 0.9} | run.outer.model_dump(exclude_defaults=True)
    return run.model_copy(update={"outer": OuterConfig(**{"method": "nesterov", **outer})})
