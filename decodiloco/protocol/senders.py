"""Keeps the sequence numbers of senders that are not learners, so that nothing is recorded twice.

A message names its sender (`speaker`), that sender's incarnation (`life`) and its sequence number
within the incarnation (`said`). Each start of an evaluator and each command of an operator is an
incarnation with a random number. Unlike those of a learner, they have no order, and several may
send at the same time. What a learner reports about the merged model is numbered here too, apart
from its other messages.
"""

from __future__ import annotations

from decodiloco.protocol.state import RunState
from decodiloco.rules_versions import rules_of
from streams.events import (
    BuffersStored,
    EvaluationReported,
    HardshipInjected,
    MetricReported,
    RetentionAsked,
    RunClosing,
    SettingsChanged,
)
from streams.value import replace

NonLearnerMessage = (
    EvaluationReported
    | MetricReported
    | BuffersStored
    | HardshipInjected
    | RetentionAsked
    | SettingsChanged
    | RunClosing
)

# Every operator command is a new incarnation, so the state needs a limit. It counts all senders
# together, and the oldest entry is forgotten.
EARLIER_INCARNATIONS_MAX = 1024


def is_recorded(state: RunState, message: NonLearnerMessage) -> bool:
    """Whether the tape has this message, or a later one of its incarnation."""
    newest = (message.speaker, *state.speakers.get(message.speaker, (0, 0)))
    return any(
        (sender, incarnation) == (message.speaker, message.life) and message.said <= number
        for sender, incarnation, number in (newest, *state.earlier_incarnations)
    )


def on_message(state: RunState, event: NonLearnerMessage) -> RunState:
    """Remembers the sequence number of a recorded message, and the incarnation that it replaces."""
    earlier = state.earlier_incarnations
    incarnation, number = state.speakers.get(event.speaker, (event.life, 0))
    if incarnation != event.life and rules_of(state.rules).remembers_earlier_senders:
        others = (entry for entry in earlier if entry[:2] != (event.speaker, event.life))
        earlier = (*others, (event.speaker, incarnation, number))[-EARLIER_INCARNATIONS_MAX:]
    speakers = {**state.speakers, event.speaker: (event.life, event.said)}
    return replace(state, speakers=speakers, earlier_incarnations=earlier)
