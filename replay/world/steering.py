"""An operator who changes the settings of a simulated run, and a check of what learners read."""

from __future__ import annotations

from collections.abc import Sequence

from decodiloco.config import RunConfig
from decodiloco.config.changes import as_text
from decodiloco.protocol.state import RunState
from replay.invariants.invariant import Invariant
from replay.world.draws import Draws
from streams.envelope import Envelope
from streams.event_parts import ChangedSetting
from streams.events import FragmentMerged, SettingsChanged

SPEAKER = "steerer"


def possible_values(opened: RunConfig, merge: int) -> dict[str, Sequence[object]]:
    """The values from which a simulated operator picks a change, by the key of the setting.

    `merge` is the run's current merge. No value slows the run much. Some are invalid on purpose, so
    that the syncer has to refuse them.
    """
    return {
        "training.lr": (1e-4, 3e-3, 0.01),
        "training.schedule": ("wsd", "linear", "cubic"),
        "end.steps": (None, merge + 1, merge + 20, merge),
        "outer.lr": (0.3, 0.7, "auto"),
        "outer.momentum": (0.0, 0.5, 1.0),
        "inner_steps": range(opened.inner_steps, (opened.adapt.inner_steps_max or 1) + 1),
        "quorum": range(opened.quorum + 1),
        "codecs.delta": ("q4", "q2", "int8"),
        "codecs.fragment": ("q4", "q2"),
        "gates.strikes": (0, 1, 3),
        "gates.direction": (0.3, 0.5, "none"),
        "merge.norm_clip": (1.5, 2.0),
        "retention.keep_merges": (0, 1, 4),
        "retention.history_mb": (0, 1, 100),
        "retention.pins": ((), (merge,), (max(0, merge - 2), merge + 3)),
        "fragments": (2,),
    }


def draw_change(draws: Draws, keys: Sequence[str], state: RunState) -> SettingsChanged:
    """Draws an operator's request to change these settings, each to a random value."""
    choices = possible_values(state.opening.run, state.step)
    values = (
        ChangedSetting(key=key, value=as_text(draws[key].choice(choices[key]))) for key in keys
    )
    return SettingsChanged(
        speaker=SPEAKER,
        round=0,  # the syncer decides from which round on it applies
        values=tuple(values),
        reason="drawn",
        life=1 + draws["life"].getrandbits(40),  # each request is from a new incarnation
        said=1,  # and is its first message
    )


class SettingsFollowTheRound(Invariant):
    """A learner trains with the rate of the newest round among the merges in its model."""

    name = "same settings for all"

    def __init__(self) -> None:
        super().__init__()
        self._rates: list[tuple[int, float]] = []  # first round and value
        self._rounds: dict[int, tuple[int, int]] = {}  # by merge: its round, the highest so far
        self._highest = 0

    def on_record(self, envelope: Envelope) -> None:
        """Notes from which round each new learning rate applies, and each merge's round.

        Rounds can be merged out of order, so it also notes the highest round merged by then.
        """
        event = envelope.event
        match event:
            case SettingsChanged():
                rates = (change.value for change in event.values if change.key == "training.lr")
                self._rates += [(event.round, float(rate)) for rate in rates]
            case FragmentMerged():
                self._highest = max(self._highest, event.round)
                self._rounds[event.step] = event.round, self._highest
            case _:
                pass

    def on_step(self, opened: RunConfig, merge: int, settings: RunConfig, position: int) -> None:
        """Checks the learning rate in the `settings` that a learner reads after this merge.

        A change applies from some round on. The rate must be the one in force at this merge's
        round. Rounds can be merged out of order, so it may also be that of a later round which was
        merged earlier, if the learner has applied that merge. `opened` has the initial settings.
        """
        merged_round, highest_round = self._rounds.get(merge, (0, 0))
        rates_so_far = [
            opened.training.lr,
            *(rate for since, rate in self._rates if since <= merged_round),
        ]
        allowed = [
            rates_so_far[-1],
            *(rate for since, rate in self._rates if merged_round < since <= highest_round),
        ]
        fault = f"at merge {merge} a learner reads the lr {settings.training.lr}, not {allowed}"
        self.require(settings.training.lr in allowed, fault, position)
