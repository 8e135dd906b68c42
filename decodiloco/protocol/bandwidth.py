"""Adapts the codecs and H to the bandwidth that learners report, within `[run.adapt]`.

Fewer bits do not shorten a round trip, so the run compresses more only where bandwidth is the
limit; latency can only raise H.

Once a cycle, the state notes the slowest connections in a `BandwidthReview`. A change needs several
reviews that agree, and leaves a margin on both sides, so that a steady network causes at most one
change. Each time that an increase in traffic has to be taken back, the next attempt needs twice as
many reviews. Times are measured in steps of the learner that sets the pace, and `configured` is the
run's config without the automatic changes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from decodiloco.config import RunConfig
from decodiloco.config.changes import allowed_codecs
from decodiloco.fragments.layout import Layout
from decodiloco.protocol.pace import (
    DOWNLOADS_AT_ONCE,
    UPLOADS_AT_ONCE,
    busy_time,
    model_bytes,
    pacing_step_seconds,
)
from decodiloco.protocol.state import BandwidthReview, Learner, RunState
from decodiloco.rules_versions import rules_of
from streams.event_parts import ChangedSetting, LineRates
from streams.events import SettingsChanged
from streams.value import Value, replace

# A run with fewer fragments is reviewed only once in several cycles. Learners report a median of
# their last transfers, which a round or two would hardly change.
REVIEW_ROUNDS_MIN = 6
# So many reviews in a row must agree before traffic is reduced, and before it is increased.
# Reducing it is more urgent, since an overloaded learner skips rounds meanwhile.
SLOW_REVIEWS = 2
FAST_REVIEWS = 3
# The highest load that a reduction and an increase aim for. The gap to 1 keeps jitter from causing
# the next change.
SLOW_LOAD = 0.85
FAST_LOAD = 0.8
# The slowest quarter of the learners is ignored, so that one bad connection does not cost everybody
# precision. Those learners take part as far as their bandwidth allows.
IGNORED_FRACTION = 0.25
# H rises only while each fragment still gets this many versions over the run. With fewer, the
# larger H costs more loss than the slow learner gains.
VERSIONS_MIN = 32
# With a divided batch the run depends on every learner's part of it, so H may rise further.
DIVIDED_VERSIONS_MIN = 10
# Each relapse doubles FAST_REVIEWS. The limit lets a run still notice a network that has recovered.
RELAPSES_MAX = 3
# H moves in quarters of its initial value, so that similar measurements give the same H.
INNER_STEPS_GRAIN = 4
# If a fragment's bytes take less than this fraction of the latency, their time may be mere jitter.
BYTES_FRACTION_MIN = 0.5
# Stands in for infinity, in bytes per step or in steps.
UNLIMITED = 1e18

WantedChange = tuple[tuple[ChangedSetting, ...], str]  # the values, and the reason


class NetworkLoad(Value):
    """The time to transfer one version of every fragment, divided by the time of H steps.

    Above 1, the connection's learner has to skip rounds. A direction that is unknown has 0.
    """

    up: float
    down: float


class Direction(Value):
    """One direction of a connection: its bytes per step, 0 if unknown, and its latency in steps."""

    step_bytes: float
    latency: float
    at_once: int  # how many transfers run concurrently

    def steps(self, layout: Layout, codec: str) -> float:
        """The time, in steps, to transfer one version of every fragment."""
        return busy_time(self.bytes_steps(layout, codec), self.latency, layout, self.at_once)

    def bytes_steps(self, layout: Layout, codec: str) -> float:
        """Like `steps`, but without the latency."""
        return model_bytes(layout, codec) / self.step_bytes if self.step_bytes > 0 else 0.0

    def resolved(self, layout: Layout, codec: str) -> Direction:
        """Counts the time of the bytes as latency, if it is too short to be told from it."""
        steps = self.bytes_steps(layout, codec) / layout.fragments
        if 0 < steps < BYTES_FRACTION_MIN * self.latency:
            return Direction(UNLIMITED, self.latency + steps, self.at_once)
        return self


class Line(Value):
    """A learner's connection to the store, in both directions."""

    up: Direction
    down: Direction

    @staticmethod
    def of(rates: LineRates, configured: RunConfig, layout: Layout, step_seconds: float) -> Line:
        """The connection that a learner has reported, converted from seconds to steps."""
        up, down = (
            Direction(bandwidth * step_seconds, min(UNLIMITED, seconds / step_seconds), at_once)
            for bandwidth, seconds, at_once in (
                (rates.up, rates.up_latency_seconds, UPLOADS_AT_ONCE),
                (rates.down, rates.down_latency_seconds, DOWNLOADS_AT_ONCE),
            )
        )
        codecs = configured.codecs
        return Line(up.resolved(layout, codecs.delta), down.resolved(layout, codecs.fragment))


class TrafficSettings(Value):
    """The settings that decide the load."""

    inner_steps: int
    delta: str
    fragment: str

    @staticmethod
    def of(run: RunConfig) -> TrafficSettings:
        return TrafficSettings(run.inner_steps, run.codecs.delta, run.codecs.fragment)

    @property
    def cost(self) -> tuple[int, int]:
        """A sort key, lower for less harm to the loss: a larger H costs more than fewer bits."""
        return self.inner_steps, (self.delta, self.fragment).count("q2")

    def load(self, layout: Layout, link: Line) -> NetworkLoad:
        """The load that these settings put on a connection."""
        return NetworkLoad(
            link.up.steps(layout, self.delta) / self.inner_steps,
            link.down.steps(layout, self.fragment) / self.inner_steps,
        )

    def is_latency_bound(self, layout: Layout, link: Line) -> bool:
        """Whether the bytes alone would fit, in the direction of the higher load."""
        load = self.load(layout, link)
        if load.up >= load.down:
            direction, codec = link.up, self.delta
        else:
            direction, codec = link.down, self.fragment
        return direction.latency > 0 and direction.bytes_steps(layout, codec) <= self.inner_steps


def network_load(state: RunState, learner: Learner, step_seconds: float) -> NetworkLoad:
    """The load of a learner's connection under the settings in force, at the pacing step time."""
    if learner.line is None:
        return NetworkLoad(0.0, 0.0)
    link = Line.of(learner.line, state.config, state.layout, step_seconds)
    return TrafficSettings.of(state.settings).load(state.layout, link)


def fit_connection(
    configured: RunConfig,
    layout: Layout,
    link: Line,
    run_steps: float | None = None,
    load: float = SLOW_LOAD,
    inner_steps: int = 0,
) -> TrafficSettings:
    """The settings for a connection: the least H, then the most bits.

    They leave at most `load`, if the limits allow that. `run_steps` is the run's length, if known.
    A direction with a latency keeps its codec if its bytes alone fit H, or a larger `inner_steps`.
    """
    initial_steps = configured.inner_steps

    def codec_choices(own_codec: str, direction: Direction) -> list[tuple[str, float]]:
        """The codecs that a direction may use, the most precise first, each with its least H."""
        bytes_fit = direction.bytes_steps(layout, own_codec) / load <= max(
            initial_steps, inner_steps
        )
        keeps_codec = bool(direction.latency) and bytes_fit
        return [
            (codec, direction.steps(layout, codec) / load)
            for codec in allowed_codecs(configured, own_codec)
            if codec == own_codec or not keeps_codec
        ]

    up = codec_choices(configured.codecs.delta, link.up)
    down = codec_choices(configured.codecs.fragment, link.down)
    grain = max(1, initial_steps // INNER_STEPS_GRAIN)
    steps_max = configured.adapt.inner_steps_max or initial_steps
    if run_steps is not None:
        room = max(0.0, run_steps / versions_min(configured) - initial_steps)
        steps_max = min(steps_max, initial_steps + grain * int(room / grain))
    # The most compressed codec of each direction decides the least H.
    needed = min(float(steps_max), max(up[-1][1], down[-1][1]))
    grains = math.ceil(max(0.0, needed - initial_steps) / grain)
    steps = min(steps_max, initial_steps + grain * grains)
    return TrafficSettings(steps, _best_codec(up, steps), _best_codec(down, steps))


def _best_codec(choices: Sequence[tuple[str, float]], inner_steps: int) -> str:
    """The most precise codec whose least H fits `inner_steps`, or else the most compressed."""
    fitting = (codec for codec, least in choices if least <= inner_steps)
    return next(fitting, choices[-1][0])


def versions_min(configured: RunConfig) -> int:
    """How many versions of each fragment the run must still get when H rises."""
    return DIVIDED_VERSIONS_MIN if configured.divides_batch else VERSIONS_MIN


def review_bandwidth(state: RunState, round_number: int) -> RunState:
    """Notes the slowest connections, if a review is due at this round."""
    fragments = len(state.fragments)
    period = fragments * math.ceil(REVIEW_ROUNDS_MIN / fragments)
    if round_number % period or not rules_of(state.rules).fits_bandwidth:
        return state
    step = pacing_step_seconds(state)
    links = {
        learner.id: Line.of(learner.line, state.config, state.layout, step)
        for learner in state.live_learners
        if learner.line is not None
    }
    if not links:
        return state
    review = BandwidthReview(
        *_slowest([(link.up.step_bytes, name) for name, link in links.items()]),
        *_slowest([(link.down.step_bytes, name) for name, link in links.items()]),
        run_steps=_run_steps(state, step),
        up_latency=_longest_latency([(link.up.latency, name) for name, link in links.items()]),
        down_latency=_longest_latency([(link.down.latency, name) for name, link in links.items()]),
    )
    return replace(state, reviews=(*state.reviews, review)[-_fast_reviews(state) :])


def wanted_change(state: RunState) -> WantedChange | None:
    """The settings that should change now, and why; None if the reviews ask for no change."""
    if len(state.reviews) < SLOW_REVIEWS:
        return None
    current = TrafficSettings.of(state.settings)
    change = _fewer_bytes(state.config, state.layout, current, state.reviews[-SLOW_REVIEWS:])
    if change is None and len(state.reviews) == _fast_reviews(state):
        return _more_bytes(state.config, state.layout, current, state.reviews)
    return change


def restart_reviews(before: RunState, after: RunState, event: SettingsChanged) -> RunState:
    """Discards the reviews after a change of traffic, and counts a reversal of direction.

    The next change then rests on measurements after this one.
    """
    old = TrafficSettings.of(before.settings)
    new = TrafficSettings.of(after.settings_of(event.round))
    # Only an operator's change has a sequence number. It is not a reversal of the automatic rule.
    if event.said:
        return after if old == new else replace(after, reviews=())
    # `reversals` is odd after an increase in traffic, so this tests for a change of direction.
    is_reversal = (new.cost < old.cost) != after.reversals % 2
    return replace(after, reviews=(), reversals=after.reversals + is_reversal)


def _fast_reviews(state: RunState) -> int:
    """How many reviews must agree before traffic is increased; it doubles with each relapse."""
    return FAST_REVIEWS << min(state.reversals // 2, RELAPSES_MAX)


def _fewer_bytes(
    configured: RunConfig,
    layout: Layout,
    current: TrafficSettings,
    reviews: Sequence[BandwidthReview],
) -> WantedChange | None:
    """A change to less traffic, if even the best review shows an overload.

    It never lowers H or returns to q4, since that needs the longer evidence of `_more_bytes`.
    """
    up = max(reviews, key=lambda review: review.up_bytes or math.inf)
    down = max(reviews, key=lambda review: review.down_bytes or math.inf)
    link = _reviewed_link(reviews, up.up_bytes, down.down_bytes, min)
    load = current.load(layout, link)
    worst, direction, name = max(
        (load.up, "up", up.up_learner), (load.down, "down", down.down_learner)
    )
    if worst <= 1.0:
        return None
    fitted = fit_connection(
        configured, layout, link, reviews[-1].run_steps, inner_steps=current.inner_steps
    )
    fewer = TrafficSettings(
        max(current.inner_steps, fitted.inner_steps),
        "q2" if current.delta == "q2" else fitted.delta,
        "q2" if current.fragment == "q2" else fitted.fragment,
    )
    if fewer == current:
        return None
    reason = f"the line {direction} of {name} has a load of {worst:.3g}"
    keeps_codecs = fewer.cost[1] == current.cost[1]
    if keeps_codecs and current.is_latency_bound(layout, link):
        name, _ = up.up_latency if direction == "up" else down.down_latency
        reason = f"the latency {direction} of {name} gives a load of {worst:.3g}"
    return _values(current, fewer), reason


def _more_bytes(
    configured: RunConfig,
    layout: Layout,
    current: TrafficSettings,
    reviews: Sequence[BandwidthReview],
) -> WantedChange | None:
    """A change to more traffic, if even the worst review leaves room for it."""
    up_bytes = min(review.up_bytes for review in reviews)
    down_bytes = min(review.down_bytes for review in reviews)
    # A run never exceeds its configured traffic, and an unmeasured direction may have no room.
    if current == TrafficSettings.of(configured):
        return None
    if not (up_bytes and down_bytes):
        return None
    link = _reviewed_link(reviews, up_bytes, down_bytes, max)
    # Without the run's length: that estimate moves, and H would follow it up and down.
    more = fit_connection(configured, layout, link, load=FAST_LOAD)
    load = current.load(layout, link)
    reason = f"the lines have room: loads of {load.up:.2g} up, {load.down:.2g} down"
    return (_values(current, more), reason) if more.cost < current.cost else None


def _reviewed_link(
    reviews: Sequence[BandwidthReview],
    up_bytes: float,
    down_bytes: float,
    pick: Callable[..., float],
) -> Line:
    """A connection with these bytes per step, and the reviews' latencies that `pick` selects."""
    return Line(
        Direction(up_bytes, pick(review.up_latency[1] for review in reviews), UPLOADS_AT_ONCE),
        Direction(
            down_bytes, pick(review.down_latency[1] for review in reviews), DOWNLOADS_AT_ONCE
        ),
    )


def _values(current: TrafficSettings, wanted: TrafficSettings) -> tuple[ChangedSetting, ...]:
    """The settings in which `wanted` differs, as a SettingsChanged names them."""
    triples = (
        ("codecs.delta", current.delta, wanted.delta),
        ("codecs.fragment", current.fragment, wanted.fragment),
        ("inner_steps", current.inner_steps, wanted.inner_steps),
    )
    return tuple(ChangedSetting(key=key, value=str(new)) for key, old, new in triples if old != new)


def _run_steps(state: RunState, step_seconds: float) -> float | None:
    """The steps that `end.tokens` takes at the speed of the live learners; None without it."""
    tokens_per_step = math.fsum(
        # The reported speed comes first, since the batch size may have changed during the run. The
        # cap keeps a step time near zero from making the sum infinite.
        learner.speed * step_seconds
        or learner.tokens_trained
        / learner.learner_step
        * min(1e6, step_seconds / learner.step_seconds)
        for learner in state.live_learners
        if learner.learner_step and learner.step_seconds
    )
    tokens = state.config.end.tokens
    return tokens / max(1.0, tokens_per_step) if tokens else None


def _slowest(links: Sequence[tuple[float, str]]) -> tuple[str, float]:
    """Learner and bytes per step of the slowest measured connection that is not ignored."""
    known = sorted(link for link in links if link[0] > 0)
    if not known:
        return "", 0.0
    step_bytes, name = known[int(IGNORED_FRACTION * len(known))]
    return name, step_bytes


def _longest_latency(latencies: Sequence[tuple[float, str]]) -> tuple[str, float]:
    """Learner and steps of the longest latency that is not ignored; no learner if it is 0."""
    steps, name = sorted(latencies, reverse=True)[int(IGNORED_FRACTION * len(latencies))]
    return (name if steps else ""), steps
