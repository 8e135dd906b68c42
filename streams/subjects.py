"""Names of a run's streams and subjects, built from validated ids only."""

from __future__ import annotations

import re

from streams.errors import BadName
from streams.events import Event, EventBase, learner_of

NAME_RULE = "use 1 to 48 of a-z, 0-9 and -, beginning with a letter or digit"
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,47}")  # no _, which separates run and region


def is_name(name: str) -> bool:
    """Whether this id is allowed in a subject and a key."""
    return _NAME.fullmatch(name) is not None


def check_name(name: str, what: str) -> str:
    """The name itself if it is allowed in a subject and a key. Raises BadName otherwise."""
    if not is_name(name):
        raise BadName(f"{what} {name!r}: {NAME_RULE}")
    return name


def tape_stream(run: str) -> str:
    return f"TAPE_{check_name(run, 'run')}"


def inbox_stream(run: str, region: str) -> str:
    return f"IN_{check_name(run, 'run')}_{check_name(region, 'region')}"


def tape_subject(run: str, event: Event) -> str:
    """`tape.<run>.learner.<id>.<kind>` for one learner's events, else `tape.<run>.run.<kind>`."""
    learner = learner_of(event)
    if learner is None:
        return f"tape.{check_name(run, 'run')}.run.{event.kind}"
    return f"tape.{check_name(run, 'run')}.learner.{check_name(learner, 'learner')}.{event.kind}"


def tape_filters(run: str, learner: str | None) -> list[str]:
    """The subjects of the whole tape, or of what one learner needs: run events and its own."""
    if learner is None:
        return [f"tape.{check_name(run, 'run')}.>"]
    return [
        f"tape.{check_name(run, 'run')}.run.>",
        f"tape.{run}.learner.{check_name(learner, 'learner')}.>",
    ]


def inbox_subject(run: str, region: str, sender: str, event: EventBase | type[EventBase]) -> str:
    """The subject on which a sender sends messages of a kind."""
    return (
        f"in.{check_name(run, 'run')}.{check_name(region, 'region')}"
        f".{check_name(sender, 'sender')}.{event.kind}"
    )


def merge_subject(run: str, merger: str) -> str:
    """The subject on which the leader sends merge requests to a merger."""
    return f"merge.{check_name(run, 'run')}.{check_name(merger, 'merger')}"


def heartbeat_subject(run: str, role: str, sender: str) -> str:
    return (
        f"pulse.{check_name(run, 'run')}.{check_name(role, 'role')}.{check_name(sender, 'sender')}"
    )
