"""Adapts the codecs and H to the bandwidth that learners report, within `[run.adapt]`.

The *network load* of a connection is the time to transfer one version of every fragment, divided by
the time of H steps. Above 1, its learner has to skip rounds. Fewer bits do not shorten a round
trip, so the run compresses more only where bandwidth is the limit; latency can only raise H.

Connections are reviewed once a cycle. A change needs several reviews that agree, and leaves a
margin on both sides, so that a steady network causes at most one change. Each time that an increase
in traffic has to be taken back, the next attempt needs twice as many reviews.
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
SLOW_REVIEWS, FAST_REVIEWS = 2, 3
# The highest load that a reduction and an increase aim for. The gap to 1 keeps jitter from causing
# the next change.
SLOW_LOAD, FAST_LOAD = 0.85, 0.8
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
    """The load in both directions; 0 if unknown."""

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
    def of(rates: LineRates, opened: RunConfig, layout: Layout, step_seconds: float) -> Line:
        up, down = (
            Direction(rate * step_seconds, min(UNLIMITED, seconds / step_seconds), at_once)
            for rate, seconds, at_once in (
                (rates.up, rates.up_latency_seconds, UPLOADS_AT_ONCE),
                (rates.down, rates.down_latency_seconds, DOWNLOADS_AT_ONCE),
            )
        )
        codecs = opened.codecs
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
        """Lower is better for the loss: a larger H costs more than fewer bits."""
        return self.inner_steps, (self.delta, self.fragment).count("q2")

    def load(self, layout: Layout, link: Line) -> NetworkLoad:
        return NetworkLoad(
            link.up.steps(layout, self.delta) / self.inner_steps,
            link.down.steps(layout, self.fragment) / self.inner_steps,
        )

    def is_latency_bound(self, layout: Layout, link: Line) -> bool:
        """Whether the bytes alone would fit, in the direction of the higher load."""
        load = self.load(layout, link)
        way, codec = (link.up, self.delta) if load.up >= load.down else (link.down, self.fragment)
        return way.latency > 0 and way.bytes_steps(layout, codec) <= self.inner_steps


def network_load(state: RunState, learner: Learner, step_seconds: float) -> NetworkLoad:
    """The load of a learner's connection under the settings in force, at the pacing step time."""
    if learner.line is None:
        return NetworkLoad(0.0, 0.0)
    link = Line.of(learner.line, state.config, state.layout, step_seconds)
    return TrafficSettings.of(state.settings).load(state.layout, link)


def fit_line(
    opened: RunConfig,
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
    first = opened.inner_steps
    directions = [
        [
            (codec, way.steps(layout, codec) / load)
            for codec in allowed_codecs(opened, at)
            if codec == at
            or not way.latency
            or way.bytes_steps(layout, at) / load > max(first, inner_steps)
        ]
        for at, way in ((opened.codecs.delta, link.up), (opened.codecs.fragment, link.down))
    ]
    most, grain = opened.adapt.inner_steps_max or first, max(1, first // INNER_STEPS_GRAIN)
    if run_steps is not None:
        most = min(
            most, first + grain * int(max(0.0, run_steps / versions_min(opened) - first) / grain)
        )
    # The most compressed codec of each direction, which is listed last, decides the least H. Each
    # direction then takes the most precise codec that fits this H.
    needed = min(float(most), max(choices[-1][1] for choices in directions))
    steps = min(most, first + grain * math.ceil(max(0.0, needed - first) / grain))
    delta, fragment = (
        next((codec for codec, least in choices if least <= steps), choices[-1][0])
        for choices in directions
    )
    return TrafficSettings(steps, delta, fragment)


def versions_min(opened: RunConfig) -> int:
    return DIVIDED_VERSIONS_MIN if opened.divides_batch else VERSIONS_MIN


def review_bandwidth(state: RunState, round_number: int) -> RunState:
    """Notes the slowest connections, if a review is due at this round."""
    fragments = len(state.fragments)
    period = fragments * math.ceil(REVIEW_ROUNDS_MIN / fragments)
    if round_number % period or not rules_of(state.rules).fits_bandwidth:
        return state
    step = pacing_step_seconds(state)
    links = {
        each.id: Line.of(each.line, state.config, state.layout, step)
        for each in state.live_learners
        if each.line is not None
    }
    if not links:
        return state
    review = BandwidthReview(
        *_slowest([(link.up.step_bytes, name) for name, link in links.items()]),
        *_slowest([(link.down.step_bytes, name) for name, link in links.items()]),
        run_steps=_run_steps(state, step),
        up_latency=_farthest([(link.up.latency, name) for name, link in links.items()]),
        down_latency=_farthest([(link.down.latency, name) for name, link in links.items()]),
    )
    return replace(state, reviews=(*state.reviews, review)[-_fast_reviews(state) :])


def wanted_change(state: RunState) -> WantedChange | None:
    """The values that should change now, and why."""
    if len(state.reviews) < SLOW_REVIEWS:
        return None
    now = TrafficSettings.of(state.settings)
    change = _fewer_bytes(state.config, state.layout, now, state.reviews[-SLOW_REVIEWS:])
    if change is None and len(state.reviews) == _fast_reviews(state):
        return _more_bytes(state.config, state.layout, now, state.reviews)
    return change


def restart_reviews(before: RunState, after: RunState, event: SettingsChanged) -> RunState:
    """Discards the reviews, so that the next change rests on measurements after this one."""
    old = TrafficSettings.of(before.settings)
    new = TrafficSettings.of(after.settings_of(event.round))
    # Only an operator's change has a sequence number. It is not a reversal of the automatic rule.
    if event.said:
        return after if old == new else replace(after, reviews=())
    # `reversals` is odd after an increase in traffic, so this tests for a change of direction.
    is_reversal = (new.cost < old.cost) != after.reversals % 2
    return replace(after, reviews=(), reversals=after.reversals + is_reversal)


def _fast_reviews(state: RunState) -> int:
    return FAST_REVIEWS << min(state.reversals // 2, RELAPSES_MAX)


def _fewer_bytes(
    opened: RunConfig, layout: Layout, now: TrafficSettings, reviews: Sequence[BandwidthReview]
) -> WantedChange | None:
    """A change to less traffic, if even the best review shows an overload.

    It never lowers H or returns to q4, since that needs the longer evidence of `_more_bytes`.
    """
    up = max(reviews, key=lambda review: review.up_bytes or math.inf)
    down = max(reviews, key=lambda review: review.down_bytes or math.inf)
    link = _reviewed_link(reviews, up.up_bytes, down.down_bytes, min)
    load = now.load(layout, link)
    worst, way, name = max((load.up, "up", up.up_learner), (load.down, "down", down.down_learner))
    if worst <= 1.0:
        return None
    fitted = fit_line(opened, layout, link, reviews[-1].run_steps, inner_steps=now.inner_steps)
    fewer = TrafficSettings(
        max(now.inner_steps, fitted.inner_steps),
        "q2" if now.delta == "q2" else fitted.delta,
        "q2" if now.fragment == "q2" else fitted.fragment,
    )
    reason = f"the line {way} of {name} has a load of {worst:.3g}"
    if now.is_latency_bound(layout, link) and fewer.cost[1] == now.cost[1]:
        name, _ = up.up_latency if way == "up" else down.down_latency
        reason = f"the latency {way} of {name} gives a load of {worst:.3g}"
    return None if fewer == now else (_values(now, fewer), reason)


def _more_bytes(
    opened: RunConfig, layout: Layout, now: TrafficSettings, reviews: Sequence[BandwidthReview]
) -> WantedChange | None:
    """A change to more traffic, if even the worst review leaves room for it."""
    up_bytes = min(review.up_bytes for review in reviews)
    down_bytes = min(review.down_bytes for review in reviews)
    # A run never exceeds its configured traffic, and an unmeasured direction may have no room.
    if now == TrafficSettings.of(opened) or not (up_bytes and down_bytes):
        return None
    link = _reviewed_link(reviews, up_bytes, down_bytes, max)
    # Without the run's length: that estimate moves, and H would follow it up and down.
    more = fit_line(opened, layout, link, load=FAST_LOAD)
    load = now.load(layout, link)
    reason = f"the lines have room: loads of {load.up:.2g} up, {load.down:.2g} down"
    return (_values(now, more), reason) if more.cost < now.cost else None


def _reviewed_link(
    reviews: Sequence[BandwidthReview],
    up_bytes: float,
    down_bytes: float,
    pick: Callable[..., float],
) -> Line:
    return Line(
        Direction(up_bytes, pick(each.up_latency[1] for each in reviews), UPLOADS_AT_ONCE),
        Direction(down_bytes, pick(each.down_latency[1] for each in reviews), DOWNLOADS_AT_ONCE),
    )


def _values(now: TrafficSettings, wanted: TrafficSettings) -> tuple[ChangedSetting, ...]:
    triples = (
        ("codecs.delta", now.delta, wanted.delta),
        ("codecs.fragment", now.fragment, wanted.fragment),
        ("inner_steps", now.inner_steps, wanted.inner_steps),
    )
    return tuple(ChangedSetting(key=key, value=str(new)) for key, old, new in triples if old != new)


def _run_steps(state: RunState, step_seconds: float) -> float | None:
    """The steps that `end.tokens` takes at the speed of the live learners."""
    tokens_per_step = math.fsum(
        # The reported speed comes first, since the batch size may have changed during the run. The
        # cap keeps a step time near zero from making the sum infinite.
        each.speed * step_seconds
        or each.tokens_trained / each.learner_step * min(1e6, step_seconds / each.step_seconds)
        for each in state.live_learners
        if each.learner_step and each.step_seconds
    )
    tokens = state.config.end.tokens
    return tokens / max(1.0, tokens_per_step) if tokens else None


def _slowest(links: Sequence[tuple[float, str]]) -> tuple[str, float]:
    known = sorted(link for link in links if link[0] > 0)
    size, name = known[int(IGNORED_FRACTION * len(known))] if known else (0.0, "")
    return name, size


def _farthest(latencies: Sequence[tuple[float, str]]) -> tuple[str, float]:
    steps, name = sorted(latencies, reverse=True)[int(IGNORED_FRACTION * len(latencies))]
    return name if steps else "", steps
