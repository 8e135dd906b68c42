"""How much of each learner's work is merged, what limits that, and the setting that helps. Pure.

`status`, the dashboard, the summary of a local run and the leader's diagnosis all use it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from decodiloco.config import RunConfig
from decodiloco.health.activity import RunActivity
from decodiloco.health.problems import Problem, explained, format_some
from decodiloco.health.relay import is_leading
from decodiloco.protocol.bandwidth import Line, NetworkLoad, TrafficSettings, network_load
from decodiloco.protocol.pace import Pace, pace_of
from decodiloco.protocol.state import Learner, RunState
from decodiloco.rules_versions import rules_of
from streams.heartbeats import Heartbeat

HEALTHY_SHARE = 0.8
UNBOUNDED_SHARE = 0.95  # from here on, only a connection that does not keep up is named
FRAGMENT_GAP = 0.05  # a fragment is named if it is this far below its learner's share
OVERDUE_CYCLES = 3  # in a cycle, every fragment has one round: H steps at the run's pace
STOP_CYCLES = 2  # the most that one stop loses of a learner whose connection keeps up
EXCUSED_LOAD_MAX = 3.0  # a slow connection takes part less often, so its work may wait longer
SPEED_MAX = 1e6  # relative to the pace; keeps products finite whatever a learner reports
JUDGED_CYCLES = 4  # that a learner has trained before it is judged
JUDGED_VERSIONS = 2  # that each fragment has had before any learner is judged
SHARE_KEYS = ("share_merged", "worst_fragment", "worst_fragment_share", "bound", "advice")

_ADVICE = {
    "merge": "start mergers (`decodiloco merger --id ID`), or raise inner_steps",
    "CPU": "give the learner more CPU cores for compression, or raise inner_steps",
    "transfers": "raise inner_steps; `decodiloco doctor` measures bandwidth",
    "restarts": "keep the learner running: each stop or kill loses its unmerged steps",
    "refusals": "`replay show` prints why its deltas were rejected or excluded",
    "late offers": "raise inner_steps",
    "run length": "a longer run: the steps after the last merge cannot be merged",
}


@dataclass(frozen=True, slots=True)
class MergedShare:
    """How much of one learner's work is merged.

    Tokens are summed over the fragments; `counted` are those that should be merged by now.
    `fragment` is the worst one, if it differs. `bound` and `advice` are None if nothing bounds it.
    """

    merged: int
    counted: int
    fragment: int | None
    fragment_share: float | None
    bound: str | None
    advice: str | None
    is_low: bool

    @property
    def share(self) -> float | None:
        return self.merged / self.counted if self.counted else None

    def as_plain(self) -> dict[str, float | str | None]:
        """With the keys that `--json` prints."""
        values = self.share, self.fragment, self.fragment_share, self.bound, self.advice
        return dict(zip(SHARE_KEYS, values, strict=True))


def merged_shares(
    state: RunState, heartbeats: Mapping[str, Heartbeat], activity: RunActivity | None = None
) -> dict[str, MergedShare]:
    """Each learner's merged work, by id. Open work counts once it is overdue, or the run is closed.

    `heartbeats`, by `role/id`, show the work of a learner whose offers do not reach the tape. With
    `activity`, nothing is overdue without a leader, or before a new one has had time to merge what
    the learners trained meanwhile.
    """
    pace = pace_of(state)
    shares = {}
    is_interrupted = False
    if activity is not None:
        has_new_leader = activity.term_merges < JUDGED_VERSIONS * len(state.fragments)
        has_no_leader = bool(heartbeats) and not any(map(is_leading, heartbeats.values()))
        is_interrupted = has_new_leader or has_no_leader
    for id_, learner in sorted(state.learners.items()):
        heard = heartbeats.get(f"learner/{id_}") if learner.status == "live" else None
        if heard and heard.count("incarnation") == learner.incarnation:
            learner = replace(
                learner,
                learner_step=max(learner.learner_step, heard.count("learner_step")),
                tokens_trained=max(learner.tokens_trained, heard.count("tokens_trained")),
            )
        shares[id_] = _share_of(state, learner, pace, is_interrupted)
    return shares


def low_share_problems(shares: Mapping[str, MergedShare]) -> list[Problem]:
    """One problem for all learners below HEALTHY_SHARE, with the advice for the worst."""
    low = sorted((merged.share or 0.0, id_) for id_, merged in shares.items() if merged.is_low)
    if not low:
        return []
    parts = [
        f"{int(100 * share)} % of {id_} (limited by: {explained(shares[id_].bound)})"
        for share, id_ in low
    ]
    _, worst = low[0]
    advice = shares[worst].advice or ""
    if "raise inner_steps" in advice:
        advice += "; `decodiloco set RUN inner_steps=N` changes a live run"
    return [Problem("low_merged_share", format_some(parts), instead=advice)]


class _DueTokens(NamedTuple):
    """The tokens of a learner that should be merged by now."""

    by_fragment: list[int]
    tail: float  # of these, the last ones of a closed run, which no round could take


def _share_of(state: RunState, learner: Learner, pace: Pace, is_interrupted: bool) -> MergedShare:
    """Compares a learner's merged tokens with those that are due, and finds what limits them."""
    settings = state.settings
    load = network_load(state, learner, pace.step_seconds)
    is_overloaded = max(load.up, load.down) > 1
    outcomes = [learner.token_fates(fragment) for fragment in range(len(state.fragments))]
    totals = {name: sum(tokens[name] for tokens in outcomes) for name in outcomes[0]}
    due = _due_tokens(state, learner, pace, load, outcomes, is_interrupted)
    merged = totals["merged"]
    counted = sum(due.by_fragment)
    tail = 0.0 if is_overloaded else due.tail  # a slow connection has made the tail long

    bound = None
    if merged < UNBOUNDED_SHARE * (counted - tail) or is_overloaded:
        bound = _bound(state, learner, pace, load, totals)
    elif merged < UNBOUNDED_SHARE * counted:
        is_killed = _misses_lost_work(state, totals, counted, tail) or learner.status == "lost"
        bound = "restarts" if is_killed else "run length"
    advice = _advice(settings, bound, _is_far(state, learner, pace)) if bound else None

    # Every stop, also a clean one, loses the last steps; only repeated ones are a problem.
    stop_tokens = _tokens_of_stop(state, learner, pace)
    excused = sum(min(tokens["lost"], stop_tokens) for tokens in outcomes)
    is_low = _is_judged(state, learner) and merged < HEALTHY_SHARE * (counted - tail - excused)

    by_fragment = [
        (outcomes[fragment]["merged"] / count, fragment)
        for fragment, count in enumerate(due.by_fragment)
        if count
    ]
    least, worst = min(by_fragment, default=(1.0, 0))
    if merged > (least + FRAGMENT_GAP) * counted:
        return MergedShare(merged, counted, worst, least, bound, advice, is_low)
    return MergedShare(merged, counted, None, None, bound, advice, is_low)


def _due_tokens(
    state: RunState,
    learner: Learner,
    pace: Pace,
    load: NetworkLoad,
    outcomes: Sequence[Mapping[str, int]],
    is_interrupted: bool,
) -> _DueTokens:
    """Subtracts from a learner's trained tokens the open ones that may still wait for a merge."""
    step_tokens = _tokens_per_step(learner)
    cycles = OVERDUE_CYCLES * min(max(1.0, load.up, load.down), EXCUSED_LOAD_MAX)
    waiting_tokens = cycles * _speed(learner, pace) * state.settings.inner_steps * step_tokens
    counts = []
    tail = 0.0
    for tokens, account in zip(outcomes, learner.accounts, strict=True):
        count = learner.tokens_trained
        if state.closed:  # every run ends with steps that no round can take
            last_tokens = (learner.learner_step - account.merged_step) * step_tokens
            tail += min(last_tokens, waiting_tokens, count - tokens["merged"])
        elif _has_begun(state) and not is_interrupted:
            count -= round(min(tokens["open"], waiting_tokens))
        else:
            count -= tokens["open"]
        counts.append(count)
    return _DueTokens(counts, tail)


def _tokens_of_stop(state: RunState, learner: Learner, pace: Pace) -> float:
    """The most tokens that one stop loses of each fragment."""
    steps = STOP_CYCLES * state.settings.inner_steps
    return steps * _tokens_per_step(learner) * _speed(learner, pace)


def _tokens_per_step(learner: Learner) -> float:
    return learner.tokens_trained / max(1, learner.learner_step)


def _speed(learner: Learner, pace: Pace) -> float:
    """The learner's steps in one step of the run's pace; at least 1."""
    speed = pace.step_seconds / (learner.step_seconds or pace.step_seconds or 1.0)
    return min(max(1.0, speed), SPEED_MAX)


def _has_begun(state: RunState) -> bool:
    return state.step - state.opening.step >= JUDGED_VERSIONS * len(state.fragments)


def _is_judged(state: RunState, learner: Learner) -> bool:
    """Whether run and learner have trained long enough for a low share to be a problem."""
    has_trained = learner.learner_step >= JUDGED_CYCLES * state.config.inner_steps
    is_present = learner.status == "live" or state.closed is not None
    return _has_begun(state) and has_trained and is_present


def _is_far(state: RunState, learner: Learner, pace: Pace) -> bool:
    """Whether fewer bits would not help this learner's connection."""
    if learner.line is None:
        return False
    line = Line.of(learner.line, state.config, state.layout, pace.step_seconds)
    return TrafficSettings.of(state.settings).is_latency_bound(state.layout, line)


def _misses_lost_work(
    state: RunState, outcomes: Mapping[str, int], counted: int, tail: float
) -> bool:
    """Whether ended incarnations cost as much as the tail, or enough is merged without them."""
    lost: float = outcomes["lost"]
    if not rules_of(state.rules).drops_the_last_steps:  # then the tail may count as lost
        lost = min(lost, counted - outcomes["merged"] - tail)
    return lost >= tail or outcomes["merged"] + lost >= UNBOUNDED_SHARE * counted


def _bound(
    state: RunState, learner: Learner, pace: Pace, load: NetworkLoad, outcomes: Mapping[str, int]
) -> str:
    """What limits a learner's merged work.

    That is the first part that does not keep up with the rounds, or else what became of most
    tokens.
    """
    if max(load.up, load.down) > 1:
        return "line up" if load.up >= load.down else "line down"
    refused = outcomes["refused"] + outcomes["left_out"]
    unmerged = sum(outcomes.values()) - outcomes["merged"] - outcomes["open"]
    if 2 * outcomes["lost"] > unmerged:
        return "restarts"
    if learner.upload_seconds is None:
        return "no offer admitted"
    upload = learner.upload_seconds
    fetch = learner.fetch_seconds or 0.0
    # What the connection does not explain is encoding and queueing. Older runs do not measure it.
    rest = max(upload - load.up * pace.pace_seconds, fetch - load.down * pace.pace_seconds)
    if max(rest, pace.merge_seconds) > pace.pace_seconds:
        if pace.merge_seconds >= rest:
            return "merge"
        return "transfers" if learner.line is None else "CPU"
    if refused > outcomes["dropped"] + outcomes["superseded"]:
        return "refusals"
    return "late offers" if state.config.adoption.carry else "overwrite"


def _advice(settings: RunConfig, bound: str, is_far: bool) -> str:
    """What to change for this `bound`. If the learner `is_far`, compression would not help."""
    carry = "set adoption.carry = true" + (" instead of alpha" if settings.adoption.alpha else "")
    if bound == "overwrite":
        return carry
    if bound in _ADVICE:
        advice = _ADVICE[bound]
    else:
        key = "fragment" if bound == "line down" else "delta"
        advice = "raise inner_steps or adapt.inner_steps_max"
        if getattr(settings.codecs, key) != "q2" and not is_far:
            advice = f'set codecs.{key} = "q2", or {advice}'
        if bound == "no offer admitted":
            advice = f"see its log; if its uploads are slow, {advice}"
    is_overwritten = not settings.adoption.carry and bound not in ("restarts", "run length")
    return f"{carry}; {advice}" if is_overwritten else advice


def share_lines(learners: Mapping[str, Mapping[str, float | str | None]]) -> list[str]:
    """The plain values of each learner as text: a line, and one for advice that is new."""
    lines: list[str] = []
    advised: set[object] = {None}
    for id_, values in learners.items():
        share = values["share_merged"]
        if not isinstance(share, float):
            continue
        text = f"{id_}: {int(100 * share)} %"
        least = values["worst_fragment_share"]
        if isinstance(least, float):
            text += f", fragment {values['worst_fragment']} only {int(100 * least)} %"
        if values["bound"]:
            text += f"; limited by: {explained(values['bound'])}"
        lines.append(text)
        if values["advice"] not in advised:
            advised.add(values["advice"])
            lines.append(f"  what helps: {values['advice']}")
    return lines
