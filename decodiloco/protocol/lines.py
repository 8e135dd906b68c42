"""Fits codecs and H to the lines that learners report, within `[run.adapt]`.

The *load* of a line is the time to move one version of every fragment, over the time of H steps.
Above 1 its learner has to skip rounds. Lines are reviewed once a cycle. A change needs several
reviews that agree, and leaves a margin on both sides, so that steady lines cause at most one.
Each time that more bytes had to be taken back, the next attempt needs twice as many reviews.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from decodiloco.config import RunConfig
from decodiloco.config.changes import allowed_codecs
from decodiloco.fragments.layout import Layout
from decodiloco.protocol.pace import model_bytes, pacing_step_seconds
from decodiloco.protocol.state import Learner, LineReview, RunState
from decodiloco.rules_versions import rules_of
from streams.event_parts import ChangedSetting
from streams.events import SettingsChanged
from streams.fast_dataclass import replace

REVIEW_ROUNDS_MIN = 6  # a run of fewer fragments is reviewed once in several cycles
SLOW_REVIEWS, FAST_REVIEWS = 2, 3  # that must agree on fewer bytes, and on more
SLOW_LOAD, FAST_LOAD = 0.85, 0.8  # the most that such a change leaves
IGNORED_SHARE = 0.25  # of the learners, the slowest: they take part as their lines allow
VERSIONS_MIN = 32  # in a run; with fewer, a larger H costs more than a slow learner gains
RELAPSES_MAX = 3  # each doubles FAST_REVIEWS
INNER_STEPS_GRAIN = 4  # H moves in quarters of its first value

WantedChange = tuple[tuple[ChangedSetting, ...], str]  # the values, and the reason


@dataclass(frozen=True, slots=True)
class LineLoad:
    """The load in both directions; 0 if unknown."""

    up: float
    down: float


@dataclass(frozen=True, slots=True)
class LineSettings:
    """The settings that decide the load."""

    inner_steps: int
    delta: str
    fragment: str

    @staticmethod
    def of(run: RunConfig) -> LineSettings:
        return LineSettings(run.inner_steps, run.codecs.delta, run.codecs.fragment)

    @property
    def cost(self) -> tuple[int, int]:
        """Lower is better for the loss: a larger H costs more than fewer bits."""
        return self.inner_steps, (self.delta, self.fragment).count("q2")

    def load(self, layout: Layout, up_bytes: float, down_bytes: float) -> LineLoad:
        """The load of a line that moves so many bytes per step; 0 stands for unknown."""
        return LineLoad(
            _steps_to_move(layout, self.delta, up_bytes) / self.inner_steps,
            _steps_to_move(layout, self.fragment, down_bytes) / self.inner_steps,
        )


def line_load(state: RunState, learner: Learner) -> LineLoad:
    """The load of a learner's line under the settings in force."""
    if learner.line is None:
        return LineLoad(0.0, 0.0)
    step, line = pacing_step_seconds(state), learner.line
    return LineSettings.of(state.settings).load(state.layout, line.up * step, line.down * step)


def fit_line(
    opened: RunConfig,
    layout: Layout,
    up_bytes: float,
    down_bytes: float,
    run_steps: float | None = None,
    load: float = SLOW_LOAD,
) -> LineSettings:
    """The settings for a line that moves so many bytes per step: the least H, then the most bits.

    They leave at most `load`, if the limits allow that. `run_steps` is the run's length, if known.
    """
    directions = [
        [
            (codec, _steps_to_move(layout, codec, size) / load)
            for codec in allowed_codecs(opened, at)
        ]
        for at, size in ((opened.codecs.delta, up_bytes), (opened.codecs.fragment, down_bytes))
    ]
    first = opened.inner_steps
    most, grain = opened.adapt.inner_steps_max or first, max(1, first // INNER_STEPS_GRAIN)
    if run_steps is not None:
        most = min(most, first + grain * int(max(0.0, run_steps / VERSIONS_MIN - first) / grain))
    needed = min(float(most), max(choices[-1][1] for choices in directions))
    steps = min(most, first + grain * math.ceil(max(0.0, needed - first) / grain))
    delta, fragment = (
        next((codec for codec, least in choices if least <= steps), choices[-1][0])
        for choices in directions
    )
    return LineSettings(steps, delta, fragment)


def review_lines(state: RunState, round_number: int) -> RunState:
    """Notes the slowest lines, if a review is due at this round."""
    fragments = len(state.fragments)
    period = fragments * math.ceil(REVIEW_ROUNDS_MIN / fragments)
    if round_number % period or not rules_of(state.rules).fits_the_lines:
        return state
    lines = [(each.id, each.line) for each in state.live_learners if each.line is not None]
    if not lines:
        return state
    step = pacing_step_seconds(state)
    review = LineReview(
        *_slowest([(line.up * step, name) for name, line in lines]),
        *_slowest([(line.down * step, name) for name, line in lines]),
        run_steps=_run_steps(state, step),
    )
    return replace(state, reviews=(*state.reviews, review)[-_fast_reviews(state) :])


def wanted_change(state: RunState) -> WantedChange | None:
    """The values that should change now, and why."""
    if len(state.reviews) < SLOW_REVIEWS:
        return None
    now = LineSettings.of(state.settings)
    change = _fewer_bytes(state.config, state.layout, now, state.reviews[-SLOW_REVIEWS:])
    if change is None and len(state.reviews) == _fast_reviews(state):
        return _more_bytes(state.config, state.layout, now, state.reviews)
    return change


def restart_reviews(before: RunState, after: RunState, event: SettingsChanged) -> RunState:
    """Reviews begin anew, so that the next change rests on what followed this one."""
    old, new = LineSettings.of(before.settings), LineSettings.of(after.settings_of(event.round))
    if event.said:
        return after if old == new else replace(after, reviews=())
    is_reversal = (new.cost < old.cost) != after.reversals % 2
    return replace(after, reviews=(), reversals=after.reversals + is_reversal)


def _fast_reviews(state: RunState) -> int:
    return FAST_REVIEWS << min(state.reversals // 2, RELAPSES_MAX)


def _fewer_bytes(
    opened: RunConfig, layout: Layout, now: LineSettings, reviews: Sequence[LineReview]
) -> WantedChange | None:
    """Follows the best of the reviews, and takes nothing back."""
    up = max(reviews, key=lambda review: review.up_bytes or math.inf)
    down = max(reviews, key=lambda review: review.down_bytes or math.inf)
    load = now.load(layout, up.up_bytes, down.down_bytes)
    worst, way, name = max((load.up, "up", up.up_learner), (load.down, "down", down.down_learner))
    if worst <= 1.0:
        return None
    fitted = fit_line(opened, layout, up.up_bytes, down.down_bytes, reviews[-1].run_steps)
    fewer = LineSettings(
        max(now.inner_steps, fitted.inner_steps),
        "q2" if now.delta == "q2" else fitted.delta,
        "q2" if now.fragment == "q2" else fitted.fragment,
    )
    reason = f"the line {way} of {name} has a load of {worst:.3g}"
    return None if fewer == now else (_values(now, fewer), reason)


def _more_bytes(
    opened: RunConfig, layout: Layout, now: LineSettings, reviews: Sequence[LineReview]
) -> WantedChange | None:
    """Follows the worst of the reviews."""
    up_bytes = min(review.up_bytes for review in reviews)
    down_bytes = min(review.down_bytes for review in reviews)
    if now == LineSettings.of(opened) or not (up_bytes and down_bytes):
        return None
    # Without the run's length: that estimate moves, and H would follow it up and down.
    more = fit_line(opened, layout, up_bytes, down_bytes, load=FAST_LOAD)
    load = now.load(layout, up_bytes, down_bytes)
    reason = f"the lines have room: loads of {load.up:.2g} up, {load.down:.2g} down"
    return (_values(now, more), reason) if more.cost < now.cost else None


def _values(now: LineSettings, wanted: LineSettings) -> tuple[ChangedSetting, ...]:
    triples = (
        ("codecs.delta", now.delta, wanted.delta),
        ("codecs.fragment", now.fragment, wanted.fragment),
        ("inner_steps", now.inner_steps, wanted.inner_steps),
    )
    return tuple(ChangedSetting(key=key, value=str(new)) for key, old, new in triples if old != new)


def _run_steps(state: RunState, step_seconds: float) -> float | None:
    """The steps that `end.tokens` takes at the speed of the live learners."""
    tokens_per_step = math.fsum(
        each.tokens_trained / each.learner_step * min(1e6, step_seconds / each.step_seconds)
        for each in state.live_learners
        if each.learner_step and each.step_seconds
    )
    tokens = state.config.end.tokens
    return tokens / max(1.0, tokens_per_step) if tokens else None


def _slowest(lines: Sequence[tuple[float, str]]) -> tuple[str, float]:
    known = sorted(line for line in lines if line[0] > 0)
    size, name = known[int(IGNORED_SHARE * len(known))] if known else (0.0, "")
    return name, size


def _steps_to_move(layout: Layout, codec: str, bytes_per_step: float) -> float:
    return model_bytes(layout, codec) / bytes_per_step if bytes_per_step > 0 else 0.0
