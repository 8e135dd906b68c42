"""The summary of a finished run, as the plain values that `--json` prints and the folder keeps."""

from __future__ import annotations

from shlex import quote
from typing import Any

from decodiloco.health.batch_parts import part_lines
from decodiloco.health.merged_share import SHARE_KEYS
from decodiloco.launch.faults.costs import fault_values
from decodiloco.launch.final_weights import weights_values
from decodiloco.launch.progress import RunProgress
from decodiloco.monitor.status.rollback import ForkSource, rollback_report
from decodiloco.protocol.state import RunState
from decodiloco.retention.states import find_best
from streams.events import EvaluationReported

SHOWN_PROBLEMS = ("low_merged_share", "clipping", "scripts_differ")
LOSS_RISE_MIN = 0.02  # of the best evaluation; a smaller rise is not worth a warning
SPLIT_SPEEDUP_MIN = 1.33  # below it, half the rows save less than a quarter of a step's time


def summarize(progress: RunProgress, folder: str) -> dict[str, Any]:
    """The summary as plain values; `steps` are the inner steps of all learners together."""
    state = progress.state
    report = progress.report(0.0)
    learners = report["learners"]
    outages = [outage for outage in progress.outages if outage.seconds is not None]
    finished = progress.view.finished_digests()  # by learner: has it the final model?
    digest_matches = finished.values()
    unfinished = [learner["learner"] for learner in learners if learner["state"] != "finished"]
    # The best evaluation of all, and the best one whose model the store still has.
    best, best_kept = find_best(progress.view.comparable_evaluations(), progress.kept.has)
    faults = zip(progress.injected_faults, progress.fault_merges, strict=True)
    # The event of a kill has the merge for which it was planned in `seed`.
    kills = [
        {"target": fault.target, "step": fault.seed, "merge": merge}
        for fault, merge in faults
        if fault.hardship == "kill"
    ]
    source = ForkSource(quote(folder), progress.kept.ranges())
    shares = {row["learner"]: {key: row[key] for key in SHARE_KEYS} for row in learners}
    periods = sorted(progress.view.active_periods.items())
    takeovers_seconds = [round(outage.seconds or 0.0, 3) for outage in outages]
    return {
        "dir": folder,
        "tape": f"{folder}/run.tape",
        "run": state.run,
        "learners": sum(not _failed_untrained(progress, id_) for id_ in state.learners),
        "tokens": report["tokens"] - state.opening.tokens,
        "steps": sum(learner["step"] for learner in learners),
        "global_step": report["global_step"],
        "merges": state.step,
        **({"parent": report["parent"]} if report["parent"] else {}),
        "later_end": _later_end(state),
        "refused": progress.refused,
        "kills": len(kills),
        "loss_first": report["loss_first"],
        "loss_last": report["loss_last"],
        "loss_global_steps": _evaluated_steps(progress, best),
        "loss_best": best.loss if best else None,
        "loss_best_step": best.step if best else None,
        "best_kept": {"step": best_kept.step, "loss": best_kept.loss} if best_kept else None,
        "states": source.kept,
        **_missed_best(progress, best),
        **({"evaluates_reward": True} if state.config.evaluates_reward else {}),
        "longest_merge_gap_seconds": round(progress.merge_gap_seconds, 3),
        "learner_steps": {learner["learner"]: learner["step"] for learner in learners},
        "learner_shares": shares,
        "problems": [found for found in report["problems"] if found["kind"] in SHOWN_PROBLEMS],
        "incidents": rollback_report(progress.view, source)["incidents"],
        "lives": {id_: len(incarnations) for id_, incarnations in periods},
        "struck": kills,
        **fault_values(progress, report),
        "takeover_seconds": max(takeovers_seconds, default=None),
        "outages": [
            {"syncer": outage.syncer, "learners_stepped": outage.steps_made()} for outage in outages
        ],
        "left_early": [id_ for id_ in unfinished if id_ not in finished],
        "given_up": list(progress.given_up),
        **({"hung": list(progress.hung)} if progress.hung else {}),
        "other_weights": list(progress.other_weights),
        "scripts_kept_model": progress.all_kept and not progress.other_weights,
        **weights_values(progress.ended_scripts),
        **({"second_training": True} if progress.has_second_training else {}),
        "is_script": state.config.is_scripted,
        **_script_values(progress),
        "digests_equal": all(digest_matches) if digest_matches else None,
        "digest": state.closed.digest.hex() if state.closed else None,
    }


def _failed_untrained(progress: RunProgress, id_: str) -> bool:
    """Whether a learner has failed without a step, as one that only the launcher has joined."""
    learner = progress.state.learners[id_]
    has_failed = learner.status == "left" and progress.view.departures[id_].reason == "failed"
    return has_failed and not learner.learner_step


def _evaluated_steps(
    progress: RunProgress, best: EvaluationReported | None
) -> dict[str, int] | None:
    """The script's steps at `loss_first`, `loss_best` and `loss_last`, if the tape has them."""
    losses = progress.view.comparable_evaluations()
    if not (best and losses[-1].global_step):
        return None
    evaluations = {"first": losses[0], "best": best, "last": losses[-1]}
    return {name: evaluation.global_step for name, evaluation in evaluations.items()}


def _script_values(progress: RunProgress) -> dict[str, Any]:
    """The summary's values about a script's time and length; empty for the built-in trainer."""
    state = progress.state
    works = {id_: learner.work for id_, learner in state.learners.items() if learner.work}
    if not works or not state.config.end.tokens:
        return {}
    # A learner's `work` describes its script, and estimates how long that would take alone.
    fraction_since_fork = (state.tokens - state.opening.tokens) / state.config.end.tokens
    estimates_seconds = [work.alone_seconds for work in works.values() if work.alone_seconds]
    alone_seconds = min(estimates_seconds, default=0) * min(1.0, fraction_since_fork)
    parts = {id_: work.part for id_, work in works.items() if work.part and work.part.divides_steps}
    # These learners have measured that a step on half the batch is hardly faster.
    slow = [id_ for id_, work in works.items() if 0 < work.split_speedup < SPLIT_SPEEDUP_MIN]
    fraction = round(state.tokens / state.config.end.tokens, 4)
    return {
        "training_seconds": round(progress.training_seconds, 1),
        "alone_seconds_estimate": round(alone_seconds, 1),
        "divided_steps": part_lines(parts),
        "split_saved_little": sorted(slow),
        "trained_fraction": fraction if state.closing == "tokens" else None,
        "stopped_fraction": fraction if state.closing == "asked" and fraction < 1 else None,
    }


def _later_end(state: RunState) -> dict[str, int]:
    """The `end` settings of a fork that trains twice as long as this run."""
    end = state.config.end
    limits = ("merges", end.steps, state.step), ("tokens", end.tokens, state.tokens)
    later = {}
    for key, limit, reached in limits:
        if not limit:
            continue
        # A short run may overshoot its end so far that twice that end would leave nothing to train.
        has_overshot = 2 * reached >= 3 * limit  # by half of the limit or more
        later[key] = 2 * (reached if has_overshot else limit)
    return later


def _missed_best(progress: RunProgress, best: EvaluationReported | None) -> dict[str, Any]:
    """The summary's value for a main learner whose best result is clearly worse than the run's.

    A script can save only the merges that its main learner has evaluated.
    """
    has_own_script = progress.own and progress.state.config.is_scripted
    if best is None or not has_own_script:
        return {}
    main = progress.own[0]  # the first learner that this command runs
    losses = [
        evaluation.loss
        for evaluation in progress.view.comparable_evaluations()
        if evaluation.speaker == main
    ]
    if not losses or min(losses) - best.loss <= LOSS_RISE_MIN * abs(best.loss):
        return {}
    return {"main_best": {"learner": main, "loss": min(losses)}}
