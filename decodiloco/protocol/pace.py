"""Computes when the next round opens, and how long its window waits (paper section 3.2, Eq. 3).

All durations are in seconds and come from events.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout
from decodiloco.protocol.state import Learner, RunState
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.codecs import tensor_bytes
from streams.event_parts import LineRates
from streams.value import Value

# No window waits longer than this fraction of H steps for an upload or a pause. Waiting brings one
# more delta into the merge, but makes the merge late for everybody.
AWAITED_CYCLE_FRACTION = 0.5
# A learner whose steps take this many times those that set the pace is a straggler, and is not
# waited for.
AWAITED_STEP_RATIO = 4.0
# A window that times out adds 3 points and any other removes 1, so the points rise while more than
# a quarter time out. Above 24, windows stop waiting for paused learners.
TIMEOUT_POINTS = 3
TIMEOUT_POINTS_TOLERATED = 24
# The closing pass may wait this many times H steps. A connection that keeps up sends all fragments
# within H steps, and the rest is a margin.
CLOSING_CYCLES = 1.5
# Windows allow this multiple of the average upload time. The margin costs nothing while all
# learners answer, since the window then closes at once.
UPLOAD_MARGIN = 1.5
# One upload uses the bandwidth while the other is encoded or waits for its reply. More would only
# make all of them late.
UPLOADS_AT_ONCE = 2
# Concurrent downloads hide each other's latency, but each needs a thread and a fragment's memory.
DOWNLOADS_AT_ONCE = 4


class Pace(Value):
    """The durations that decide when the next round opens and how long its window lasts.

    Upload and fetch times are those of the live learners, the quorum time is from the start of a
    round to its K-th delta, and `overlap` is the maximum number of unmerged rounds.
    """

    pace_seconds: float  # from one round to the next: H / P times `step_seconds`
    step_seconds: float  # of the learner that sets the pace, the one at `pace_quantile`
    upload_seconds: float
    fetch_seconds: float
    quorum_seconds: float
    merge_seconds: float
    overlap: int
    grace_seconds: float  # how long a window may wait beyond the usual time of its quorum
    window_seconds: float  # from the start of a round until it stops waiting for more


def moving_average(old: float | None, new: float) -> float:
    """Exponential moving average with factor 0.5, starting with the first value."""
    return new if old is None else 0.5 * old + 0.5 * new


def quantile(values: list[float], fraction: float) -> float:
    """The quantile at `fraction` (0 to 1), with linear interpolation."""
    assert values and 0 <= fraction <= 1
    ordered = sorted(values)
    place = fraction * (len(ordered) - 1)
    low = math.floor(place)
    if low == len(ordered) - 1:
        return ordered[low]
    return ordered[low] + (place - low) * (ordered[low + 1] - ordered[low])


def pace_of(state: RunState) -> Pace:
    """The pace of the next round, from the durations measured so far.

    slack = overlap * pace - (quorum + merge + fetch)                  (Eq. 3)
    grace = min(gamma * slack, one step), at least 0
    window = max(quorum + grace, answer): enough for a healthy learner to submit
    """
    config = state.settings
    live = state.live_learners
    # No round opens in these cases, but reports still need the measured times.
    if state.closed or not live:
        live = tuple(state.learners[name] for name in sorted(state.learners))
    step = _pacing_step_seconds(state, live)
    upload = _quantile_of_known(
        [learner.upload_seconds for learner in live], 0.5, config.window.upload_seconds
    )
    # Until they are measured, a fetch counts as an upload, and a quorum as a step and an upload.
    fetch = _quantile_of_known([learner.fetch_seconds for learner in live], 0.5, upload)
    quorum = state.timings.quorum_seconds
    quorum = step + upload if quorum is None else quorum
    merge = state.timings.merge_seconds or 0.0
    pace = config.inner_steps / config.fragments * step
    # Rules 1 and 2 size the window for the median learner, with a margin of 10 % on its upload.
    answer = step + 1.1 * upload
    busy = quorum + merge + fetch + step
    if rules_of(state.rules).fits_bandwidth:
        answer = _answer_seconds(state, live, step)
        busy = max(busy, answer + merge)
    overlap = _rounds_in_flight_max(state, busy, pace)
    slack = overlap * pace - (quorum + merge + fetch)
    grace = max(0.0, min(config.window.gamma * slack, step))
    return Pace(
        pace_seconds=pace,
        step_seconds=step,
        upload_seconds=upload,
        fetch_seconds=fetch,
        quorum_seconds=quorum,
        merge_seconds=merge,
        overlap=overlap,
        grace_seconds=grace,
        window_seconds=max(quorum + grace, answer),
    )


def pacing_step_seconds(state: RunState) -> float:
    """The step time of the learner that sets the pace: a cycle lasts H such steps."""
    return _pacing_step_seconds(state, state.live_learners)


def awaited_learners(state: RunState) -> tuple[Learner, ...]:
    """The learners that a window with its quorum waits for: those that can answer in time.

    The window times out if one of them does not. The others are merged whenever their deltas come.
    The closing pass waits for all that are live.
    """
    live = state.live_learners
    if state.closing is not None or not rules_of(state.rules).fits_bandwidth:
        return live
    return _awaited(state, live, _pacing_step_seconds(state, live))


def next_timeout_points(state: RunState, has_timed_out: bool) -> int:
    """The timeout points after this window; 0 where windows wait for stragglers in any case."""
    points = timeout_points_after(state.timings.vain_points, has_timed_out)
    return points if _skips_stragglers(state) else 0


def timeout_points_after(points: int, has_timed_out: bool) -> int:
    """The timeout points after one more window, capped so that a run recovers soon."""
    points += TIMEOUT_POINTS if has_timed_out else -1
    return max(0, min(points, 2 * TIMEOUT_POINTS_TOLERATED))


def model_bytes(layout: Layout, codec: str) -> int:
    """The size of one version of every fragment, without headers."""
    return sum(count * tensor_bytes(codec, shape) for shape, count in layout.shape_counts.items())


def bandwidth_needed(
    layout: Layout, settings: RunConfig, step_seconds: float
) -> tuple[float, float]:
    """The bytes per second, up and down, that it takes to answer every round."""
    cycle_seconds = settings.inner_steps * step_seconds
    if not cycle_seconds:
        return 0.0, 0.0
    up_bytes = model_bytes(layout, settings.codecs.delta)
    down_bytes = model_bytes(layout, settings.codecs.fragment)
    return up_bytes / cycle_seconds, down_bytes / cycle_seconds


def keeps_up(link: LineRates | None, layout: Layout, settings: RunConfig, step: float) -> bool:
    """Whether a connection can answer every round at this step time, as far as it is measured."""
    cycle_seconds = settings.inner_steps * step
    if link is None or not cycle_seconds:
        return True
    up_needed, down_needed = bandwidth_needed(layout, settings, step)
    for bandwidth, needed, latency, at_once in (
        (link.up, up_needed, link.up_latency_seconds, UPLOADS_AT_ONCE),
        (link.down, down_needed, link.down_latency_seconds, DOWNLOADS_AT_ONCE),
    ):
        if not bandwidth:  # this direction is not measured yet
            continue
        if 0 < bandwidth < needed:
            return False
        if busy_time(needed / bandwidth, latency / cycle_seconds, layout, at_once) > 1:
            return False
    return True


def busy_time(bytes_time: float, latency: float, layout: Layout, at_once: int) -> float:
    """The time to move every fragment once, if their bytes alone take `bytes_time`.

    Transfers that run at once hide each other's latency, as long as the connection has room.
    """
    return max(
        bytes_time, (bytes_time + layout.fragments * latency) / min(at_once, layout.fragments)
    )


def closing_seconds_max(settings: RunConfig, step_seconds: float) -> float:
    """How long the closing pass waits for deltas; enough for any connection with a load below 1."""
    return max(CLOSING_CYCLES * settings.inner_steps * step_seconds, settings.times.lost_seconds)


def _pacing_step_seconds(state: RunState, live: Sequence[Learner]) -> float:
    """The step time of these learners at `pace_quantile`; the configured one until it is known."""
    window = state.config.window
    steps = [learner.step_seconds for learner in live]
    if not rules_of(state.rules).fits_bandwidth:
        return _quantile_of_known(steps, window.pace_quantile, window.step_seconds)
    known = sorted(seconds for seconds in steps if seconds)
    if not known:
        return window.step_seconds
    # Without interpolation: of two learners, the slower one must not set the pace.
    return known[int(window.pace_quantile * (len(known) - 1))]


def _awaited(state: RunState, live: Sequence[Learner], step: float) -> tuple[Learner, ...]:
    """The learners that can answer in time, if steps of `step` seconds set the pace."""
    step_max = AWAITED_STEP_RATIO * step if _skips_stragglers(state) else math.inf
    present = [learner for learner in live if not learner.is_absent]
    uploads = (learner.upload_seconds for learner in present if learner.upload_seconds)
    fastest_upload = min(uploads, default=0.0)
    settings = state.settings
    upload_max = _awaited_cycles(settings) * settings.inner_steps * step

    def answers_in_time(learner: Learner) -> bool:
        if (learner.step_seconds or 0) > step_max:
            return False
        upload = learner.upload_seconds or 0.0
        # If all connections are slow, the quorum takes about this long anyway.
        if upload <= UPLOAD_MARGIN * fastest_upload:
            return True
        return upload <= upload_max and keeps_up(learner.line, state.layout, settings, step)

    return tuple(filter(answers_in_time, present))


def _skips_stragglers(state: RunState) -> bool:
    """Whether windows may close without stragglers.

    Delaying every merge costs more loss than a straggler's delta gains, provided that
    `adoption.carry` keeps its work and the outer step allows for absences. In the first cycle, the
    step times are not reliable enough to tell who is one.
    """
    config = state.config
    is_under_way = state.step >= config.fragments
    return is_under_way and config.adoption.carry and config.outer.allows_for_absences


def _awaited_cycles(settings: RunConfig) -> float:
    """The longest that a window waits for an upload or a pause, as a fraction of H steps.

    With a configured overlap, a longer window would delay the next round.
    """
    overlap = settings.fragments if settings.window.overlap == "auto" else settings.window.overlap
    return min(AWAITED_CYCLE_FRACTION, overlap / settings.fragments)


def _answer_seconds(state: RunState, live: Sequence[Learner], step: float) -> float:
    """How long the slowest awaited learner takes to answer a round.

    Under `adoption.carry` a late merge loses no work, and one that lacks a learner costs more loss
    than the delay does. So a window outlasts a short pause, unless some learner's every step is
    that long, or such waits keep timing out.
    """
    if state.closing is not None:
        return _closing_answer_seconds(state, live, step)
    settings = state.settings
    assumed_upload = settings.window.upload_seconds
    awaited = _awaited(state, live, step)
    upload = max((learner.upload_seconds or assumed_upload for learner in awaited), default=0.0)
    pause = min(settings.window.gamma, _awaited_cycles(settings)) * settings.inner_steps * step
    is_worth_it = settings.adoption.carry and state.timings.vain_points <= TIMEOUT_POINTS_TOLERATED
    if not is_worth_it or any((learner.step_seconds or 0) > pause for learner in awaited):
        pause = 0.0
    return max(step + UPLOAD_MARGIN * upload, pause)


def _closing_answer_seconds(state: RunState, live: Sequence[Learner], step: float) -> float:
    """How long the slowest live learner takes to answer all rounds of the closing pass.

    These open at once, and a learner may have to apply a fragment's merged weights before it can
    submit the next delta.
    """
    settings = state.settings
    assumed_upload = settings.window.upload_seconds
    needed = [
        2 * (learner.step_seconds or step)
        + UPLOAD_MARGIN * len(state.fragments) * (learner.upload_seconds or assumed_upload)
        + 2 * (learner.fetch_seconds or 0.0)
        for learner in live
    ]
    return min(max(needed, default=0.0), closing_seconds_max(settings, step))


def _rounds_in_flight_max(state: RunState, needed_seconds: float, pace_seconds: float) -> int:
    """The configured overlap, or the smallest that leaves one step of slack, at most P - 1."""
    overlap_max = max(1, state.config.fragments - 1)
    if state.config.window.overlap != "auto":
        return min(state.config.window.overlap, state.config.fragments)
    if needed_seconds >= overlap_max * pace_seconds:  # also avoids dividing by a pace close to 0
        return overlap_max
    return max(1, math.ceil(needed_seconds / pace_seconds))


def _quantile_of_known(values: list[float | None], fraction: float, default: float) -> float:
    """The quantile of the measured durations, or `default` if there are none."""
    # A learner reports 0 for a duration that it has not measured yet.
    known = [value for value in values if value is not None and value > 0]
    return quantile(known, fraction) if known else default
