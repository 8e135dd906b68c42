"""What each role may publish and subscribe to on a run's NATS server: only what our client needs.

Learners, evaluators and viewers have an account of their own, which imports from the run's account
only what is listed here. Permissions on subjects would not be enough: a server publishes its answer
to whatever reply subject a request names, even one of the tape, and only an account boundary
rewrites that subject. Operators, syncers and mergers are users of the run's account.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from streams.errors import UsageError
from streams.events import (
    BuffersStored,
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    EvaluationReported,
    EventBase,
    LearnerJoined,
    LearnerLeft,
    MetricReported,
)
from streams.subjects import (
    check_name,
    heartbeat_subject,
    inbox_stream,
    inbox_subject,
    merge_subject,
    tape_filters,
    tape_stream,
)

Role = Literal["learner", "evaluator", "viewer", "syncer", "merger", "operator", "leaf"]

ROLES: tuple[Role, ...] = get_args(Role)
OWN_ACCOUNT_ROLES: tuple[Role, ...] = ("learner", "evaluator", "viewer")
SENDING_ROLES: tuple[Role, ...] = ("learner", "evaluator", "operator")
API = "$JS.API"
EVERYTHING = ">"

MESSAGES_OF: dict[Role, tuple[type[EventBase], ...]] = {
    "learner": (
        LearnerJoined,
        LearnerLeft,
        DeltaOffered,
        CheckpointStored,
        CheckpointWritten,
        EvaluationReported,
        MetricReported,
        BuffersStored,
    ),
    "evaluator": (EvaluationReported,),
}


@dataclass(frozen=True, slots=True)
class Identity:
    """The owner of a key: a role in one run with an id, and the regions that it may send to."""

    run: str
    role: Role
    id: str
    regions: tuple[str, ...]

    def __post_init__(self) -> None:
        if self.role not in ROLES:
            raise UsageError(f"{self.role!r} is not a role: use {', '.join(ROLES)}")
        check_name(self.run, "run")
        check_name(self.id, self.role)
        for region in self.regions:
            check_name(region, "region")

    @property
    def has_own_account(self) -> bool:
        return self.role in OWN_ACCOUNT_ROLES

    @property
    def name(self) -> str:
        """Unique in the run, as neither a role nor an id contains an underscore."""
        return f"{self.role}_{self.id}"

    @property
    def account(self) -> str:
        return f"{self.run}_{self.name}" if self.has_own_account else self.run

    @property
    def inbox_prefix(self) -> str:
        """Prefix of its reply subjects, to which nobody else may subscribe."""
        return f"_INBOX_{self.name}"

    @property
    def api_prefix(self) -> str:
        """Prefix of its JetStream requests.

        A separate account uses a name of our own, as an account without JetStream answers `$JS.API`
        itself.
        """
        return f"api.{self.run}" if self.has_own_account else API

    def __str__(self) -> str:
        return f"{self.role} {self.id} of run {self.run}"


@dataclass(frozen=True, slots=True)
class Service:
    """A subject of the run's account that accepts requests, and its name in the other account."""

    run_subject: str
    own_subject: str
    has_many_replies: bool = False


@dataclass(frozen=True, slots=True)
class Rights:
    """What a user may publish and subscribe to in its account; all else is refused.

    The denied subjects are exceptions to the allowed ones. With `may_reply` the user may also
    publish one reply to each request that it receives, on whatever subject the request names.
    """

    publish: tuple[str, ...]
    subscribe: tuple[str, ...]
    publish_denied: tuple[str, ...] = ()
    subscribe_denied: tuple[str, ...] = ()
    may_reply: bool = False


@dataclass(frozen=True, slots=True)
class ConsumerSpec:
    """A consumer of the tape that is made for one learner, and the subjects that it may read."""

    name: str
    filters: tuple[str, ...]


def domain_api_prefix(domain: str) -> str:
    """Prefix of requests to the JetStream of another domain."""
    return f"$JS.{domain}.API"


def domains_of(identities: Iterable[Identity]) -> frozenset[str]:
    """The regions with a JetStream domain of their own: those that have a leaf server."""
    return frozenset(identity.id for identity in identities if identity.role == "leaf")


def rights_of(identity: Identity, domains: Collection[str] = ()) -> Rights:
    """All that an identity may publish and subscribe to.

    `domains` are the regions whose inbox is in a JetStream domain of its own.
    """
    replies = f"{identity.inbox_prefix}.>"
    heartbeats = heartbeat_filter(identity.run, identity)
    if identity.role == "operator":
        return Rights((EVERYTHING,), (EVERYTHING,))
    if identity.role == "syncer":
        return Rights(_syncer_publishes(identity, domains), (replies, heartbeats))
    if identity.role == "merger":
        requests = merge_subject(identity.run, identity.id)
        own_heartbeats = heartbeat_subject(identity.run, identity.role, identity.id)
        return Rights((own_heartbeats,), (replies, requests, heartbeats), may_reply=True)
    if identity.role == "leaf":  # a region's NATS server, which connects to the central one
        return _leaf_rights(identity)
    services = tuple(service.own_subject for service in services_of(identity))
    heard = (heartbeats,) if heartbeat_subjects_of(identity) else ()
    return Rights(services, (replies, *heard))


def services_of(identity: Identity, domains: Collection[str] = ()) -> tuple[Service, ...]:
    """The subjects on which a learner, evaluator or viewer may send into the run's NATS account.

    These are JetStream requests to read the tape and the inboxes' state, and the subjects of its
    own messages and heartbeats. `domains` are the regions with a JetStream domain of their own.
    """
    run = identity.run
    tape = tape_stream(identity.run)
    calls = [f"STREAM.INFO.{tape}"]
    if identity.role == "learner":  # prepared consumers give it the run's events and its own
        for consumer in consumers_of(identity):
            calls += [
                f"CONSUMER.INFO.{tape}.{consumer.name}",
                f"CONSUMER.RESET.{tape}.{consumer.name}",
                f"CONSUMER.MSG.NEXT.{tape}.{consumer.name}",
            ]
    else:
        calls.append(f"STREAM.MSG.GET.{tape}")
    services = [
        Service(
            f"{API}.{call}", f"{identity.api_prefix}.{call}", has_many_replies="MSG.NEXT" in call
        )
        for call in calls
    ]
    messages = MESSAGES_OF.get(identity.role, ())
    if messages or identity.role == "viewer":  # a viewer shows how full the inboxes are
        # A learner connects to the server of its region, so its requests need no domain.
        remote_domains = () if identity.role == "learner" else domains
        for region in identity.regions:
            call = f"STREAM.INFO.{inbox_stream(run, region)}"
            services.append(
                Service(
                    f"{_region_api_prefix(region, remote_domains)}.{call}",
                    f"{identity.api_prefix}.{call}",
                )
            )
    if identity.role == "viewer":
        services.append(Service(f"{API}.INFO", f"{identity.api_prefix}.INFO"))
    subjects = [
        inbox_subject(run, region, identity.id, message)
        for region in identity.regions
        for message in messages
    ]
    if messages:
        subjects.append(heartbeat_subject(run, identity.role, identity.id))
    return (*services, *(Service(subject, subject) for subject in subjects))


def heartbeat_subjects_of(identity: Identity) -> tuple[str, ...]:
    """The subjects of the heartbeats that an identity with its own NATS account may listen to."""
    match identity.role:
        case "learner":
            return (f"pulse.{identity.run}.syncer.*",)
        case "viewer":
            return (f"pulse.{identity.run}.*.*",)
        case _:
            return ()


def heartbeat_filter(run: str, identity: Identity | None) -> str:
    """The heartbeats to subscribe to: a merger needs those of syncers, others take all they may."""
    role = "syncer" if identity is not None and identity.role == "merger" else "*"
    return f"pulse.{run}.{role}.*"


def consumers_of(identity: Identity) -> tuple[ConsumerSpec, ...]:
    """The consumers that are made for a learner: one to follow the tape, one to read ranges."""
    if identity.role != "learner":
        return ()
    filters = tuple(tape_filters(identity.run, identity.id))
    return (ConsumerSpec(identity.name, filters), ConsumerSpec(f"{identity.name}_reads", filters))


def check_roster(identities: Sequence[Identity]) -> None:
    """Raises UsageError if two roles share a sender id, as each could impersonate the other."""
    senders: dict[str, Identity] = {}
    for identity in identities:
        if identity.role not in SENDING_ROLES:
            continue
        other = senders.setdefault(identity.id, identity)
        if other.role != identity.role:
            raise UsageError(
                f"{identity} and {other} would send under one id: choose another id for one of them"
            )


def mirror_name(region: str) -> str:
    """The consumer that feeds a region's mirror of the tape."""
    return f"mirror_{check_name(region, 'region')}"


def mirror_subject(run: str, region: str) -> str:
    """The subject on which the tape's records are sent to a region's mirror."""
    return f"mirror.{check_name(run, 'run')}.{check_name(region, 'region')}"


def _syncer_publishes(identity: Identity, domains: Collection[str]) -> tuple[str, ...]:
    """A syncer's subjects: to write the tape, read it and the inboxes, and call mergers."""
    run = identity.run
    tape = tape_stream(identity.run)
    inboxes = [
        (_region_api_prefix(region, domains), inbox_stream(run, region))
        for region in identity.regions
    ]
    calls = [f"{API}.STREAM.MSG.GET.{tape}"]
    for api, stream in ((API, tape), *inboxes):
        calls += [
            f"{api}.STREAM.INFO.{stream}",
            f"{api}.CONSUMER.CREATE.{stream}.*",
            f"{api}.CONSUMER.MSG.NEXT.{stream}.*",
            f"{api}.CONSUMER.DELETE.{stream}.*",
        ]
    own_heartbeats = heartbeat_subject(run, identity.role, identity.id)
    return (f"tape.{run}.>", own_heartbeats, f"merge.{run}.*", *calls)


def _leaf_rights(identity: Identity) -> Rights:
    """What may pass between the hub and a region's server, which could be compromised.

    The region may send replies, heartbeats of its learners, and requests of its mirror. It may not
    send events, messages for other regions, or heartbeats of syncers and mergers, nor create or
    delete streams and consumers of the hub. Merge requests are not sent to the region: a merger
    replies to any subject that a request names, and whoever reads a request could answer it first.
    """
    run = identity.run
    merge_requests = f"merge.{run}.>"
    denied = (
        f"tape.{run}.>",
        f"in.{run}.>",
        f"mirror.{run}.>",
        f"pulse.{run}.syncer.*",
        f"pulse.{run}.merger.*",
        merge_requests,
        f"{API}.>",
        f"{domain_api_prefix('*')}.STREAM.>",
        f"{domain_api_prefix('*')}.CONSUMER.CREATE.>",
        f"{domain_api_prefix('*')}.CONSUMER.DURABLE.>",
        f"{domain_api_prefix('*')}.CONSUMER.DELETE.>",
    )
    return Rights((EVERYTHING,), (EVERYTHING,), denied, subscribe_denied=(merge_requests,))


def _region_api_prefix(region: str, domains: Collection[str]) -> str:
    return domain_api_prefix(region) if region in domains else API
