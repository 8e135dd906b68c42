"""Prints the summary of a finished run, with the commands to go on with.

A folder may keep a summary of an older release, which lacks some of the keys.
"""

from __future__ import annotations

import math
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from shlex import quote
from typing import Any

from decodiloco.config.time_left import whole_percent
from decodiloco.errors import Disagreement
from decodiloco.health.loss_spikes import RISE_MIN, UNSETTLED_RISE_SHARE
from decodiloco.health.merged_share import share_lines
from decodiloco.launch.faults.costs import fault_lines
from decodiloco.launch.final_weights import weights_lines
from decodiloco.launch.folder import folder_bytes, free_name_beside
from decodiloco.launch.narration import warning_text
from decodiloco.launch.own_lines import own_lines_notes
from decodiloco.launch.summary import LOSS_RISE_MIN
from decodiloco.process.script_command import command_suffix
from decodiloco.process.units import format_size
from streams.json_text import to_json

TRAINED_FRACTION_MIN = 0.95  # of `end.tokens`


def print_summary(
    summary: Mapping[str, Any], folder: Path, as_json: bool, has_source: bool
) -> None:
    """Prints the summary, and as text also the commands to go on with.

    `has_source` says that the run fine-tunes a pretrained model (`model.from`), which can be
    exported. Raises Disagreement if the learners ended with different models.
    """
    size_bytes = folder_bytes(folder)  # not stored, since it changes
    if as_json:
        print(to_json({**summary, "folder_bytes": size_bytes}))
    else:
        print("\n" + "\n".join(summary_lines(summary)))
        print(f"\nThe run is in {summary['dir']}, and takes {format_size(size_bytes)}.")
        with_export = has_source or bool(command_suffix(folder))
        has_store = (folder / "store").is_dir()  # otherwise there is nothing here to shrink
        for command in next_commands(
            summary, _programs_folder(), with_export=with_export, with_shrink=has_store
        ):
            print(f"  {command}")
        aim = "train on" if summary.get("stopped_fraction") else "double the training length"
        print(f"To {aim}: {_programs_folder()}{fork_command(summary)}")
        if summary.get("is_script") and "tokens" in summary.get("later_end", ()):
            print("  (end.tokens=N is the new length: the data of all epochs or steps together)")
    if summary["digests_equal"] is False:
        raise Disagreement(f"run {summary['run']}: the learners ended with different models")


def _programs_folder() -> str:
    """The folder to put before the names of our commands; empty if they are on the PATH."""
    if shutil.which("decodiloco") is not None:
        return ""
    path = Path(sys.executable).parent
    return f"{path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path}/"


def summary_lines(summary: Mapping[str, Any]) -> list[str]:
    """Turns the summary of a run into lines of text.

    For a user's script they name neither tokens, since its data may be images, nor refused
    messages, which are in the log.
    """
    is_script = summary.get("is_script")
    parent = summary.get("parent")
    merges = f"{summary['merges']} merges"
    if not is_script:
        merges += f"; {_count(summary['refused'], 'message')} refused"
    if parent:
        merges = f"{summary['merges'] - parent['step']} merges, of a total of {merges}"
    lines = [
        f"{_count(summary['learners'], 'learner')} trained {_work_text(summary)}",
        merges,
        *_share_lines(summary),
        *_loss_lines(summary),
        *_missed_best_lines(summary),
        *_incident_lines(summary),
        *_time_lines(summary),
        *_shortfall_lines(summary),
        *fault_lines(summary),
        *_kill_lines(summary),
        *_rejoin_lines(summary),
    ]
    if parent:
        lines.insert(0, f"a fork of {parent['run']} from merge {parent['step']}; since then:")
    if not (is_script or summary.get("faults")):
        lines.append(f"longest time between merges: {summary['longest_merge_gap_seconds']:.1f} s")
    lines.extend(_end_lines(summary))
    return lines


def next_commands(
    summary: Mapping[str, Any],
    programs: str = "",
    *,
    with_export: bool = False,
    with_shrink: bool = True,
) -> list[str]:
    """Commands that inspect the run; `programs` is their folder, if that is not on the PATH."""
    folder = quote(summary["dir"])
    decodiloco = f"{programs}decodiloco"
    replay = f"{programs}replay"
    example_merge = max(1, summary["merges"] // 2)
    # A fork's earlier merges are its parent's. The last one is always kept.
    if "parent" in summary or not _is_kept(summary, example_merge):
        example_merge = summary["merges"]
    commands = {
        f"{decodiloco} watch {folder}": "see the run in a browser",
        f"{decodiloco} verify {folder}": "recompute every kept merge from the stored deltas",
    }
    if not summary.get("is_script"):
        commands[f"{replay} show {folder}"] = "print the recorded events"
        state = f"{replay} state {folder} --merge {example_merge} -o m.safetensors"
        commands[state] = "write the model as of that merge"
    if with_export:
        commands[f"{decodiloco} export {folder} -o model"] = "write the final model"
    if with_shrink:
        commands[f"{decodiloco} retain {folder} --shrink"] = (
            "delete all but the last and best state"
        )
    width = max(map(len, commands))
    return [f"{command:<{width}}   {purpose}" for command, purpose in commands.items()]


def fork_command(summary: Mapping[str, Any]) -> str:
    """The command that trains as long again. An older summary does not tell its run's end."""
    end = summary.get("later_end", {"merges": 2 * summary["merges"], "tokens": "none"})
    name = free_name_beside(Path(summary["dir"]), summary["run"]).name
    settings = "".join(f" --set end.{key}={value}" for key, value in end.items())
    return f"decodiloco fork {quote(summary['dir'])} --name {name}{settings}"


def _work_text(summary: Mapping[str, Any]) -> str:
    if step := summary.get("global_step"):  # not in runs of older releases
        return f"the script to step {step}"
    own = ", ".join(f"{id_} {count}" for id_, count in summary["learner_steps"].items())
    if summary.get("is_script"):
        return f"{summary['steps']:,} steps between them ({own})"
    return f"{summary['tokens']:,} tokens in {summary['steps']:,} inner steps ({own})"


def _time_lines(summary: Mapping[str, Any]) -> list[str]:
    """How long several learners took for a script, compared with one alone."""
    if "training_seconds" not in summary or summary["learners"] < 2:
        return []
    seconds = math.floor(summary["training_seconds"] + 0.5)  # as the dashboard rounds
    took = f"training took {seconds:,} s"
    if alone := summary["alone_seconds_estimate"]:  # learners that share a device have none
        took += (
            f"; the fastest learner alone would take about {alone:,.0f} s (estimated from its step "
            "times, without evaluations)"
        )
    lines = [took, *summary["divided_steps"]]
    if ids := ", ".join(summary.get("split_saved_little", ())):  # not in older summaries
        lines.append(
            f"a step on half the rows was hardly faster (timed on {ids}). With `--set divide=steps`"
            ", a new run takes whole batches and fewer steps: it ends sooner, but its loss can be "
            "higher by 10 % or more"
        )
    return lines


def _shortfall_lines(summary: Mapping[str, Any]) -> list[str]:
    """A line if the run was stopped early, or ended with much of its data untrained."""
    if stopped := summary.get("stopped_fraction"):
        return [f"the run was stopped early, after {whole_percent(stopped)} % of its length"]
    fraction = summary.get("trained_fraction")
    if fraction is None or fraction >= TRAINED_FRACTION_MIN:
        return []
    return [
        f"WARNING: the run trained on only {whole_percent(fraction)} % of its planned data; "
        "learners were missing, or the script cut its epochs short. If it has a limit of its own "
        "on its steps, pass that to join as `steps`"
    ]


def _share_lines(summary: Mapping[str, Any]) -> list[str]:
    lines = share_lines(summary.get("learner_shares", {}))  # not in older summaries
    if not lines:
        return []
    warnings = [warning_text(problem) for problem in summary.get("problems", ())]
    return ["fraction of the work merged:", *(f"  {line}" for line in lines), *warnings]


def _loss_lines(summary: Mapping[str, Any]) -> list[str]:
    """The first and last validation result. After a clear rise, also the best and how to get it."""
    first = summary["loss_first"]
    last = summary["loss_last"]
    if first is None:
        return ["the merged model was not evaluated"]
    if last is None or not math.isfinite(last):
        last = math.inf
    is_score = summary.get("evaluates_reward")
    subject = f"validation {'score' if is_score else 'loss'} of the merged model"
    if first == last:
        return [f"{subject}: {_result_text(summary, 'last', last)}"]
    first_text = _result_text(summary, "first", first)
    last_text = _result_text(summary, "last", last)
    best = summary.get("loss_best")  # not in older summaries
    best_merge = summary.get("loss_best_step")
    has_risen = best is not None and best_merge != summary["merges"] and _is_clear_rise(best, last)
    if is_score or not has_risen:  # a score may be sampled, so that its best value is partly luck
        return [f"{subject}: first {first_text}, last {last_text}"]
    guess = "  it overfits or diverges: use more data, a shorter run or a lower training.lr"
    steps = summary.get("loss_global_steps")
    place = f"step {steps['best']}" if steps else f"merge {best_merge}"
    has_cause = bool(_incident_lines(summary))
    return [
        f"{subject} ROSE: first {first_text}, best {best:.3f} at {place}, last {last_text}",
        *([] if has_cause else [guess]),
        _best_model_line(summary),
    ]


def _result_text(summary: Mapping[str, Any], which: str, loss: float) -> str:
    """The `first` or `last` validation result, with its sign and the script's step."""
    if not math.isfinite(loss):
        return "not finite"
    value = -loss if summary.get("evaluates_reward") else loss
    steps = summary.get("loss_global_steps")
    return f"{value:.3f} at step {steps[which]}" if steps else f"{value:.3f}"


def _missed_best_lines(summary: Mapping[str, Any]) -> list[str]:
    """Says that the main learner could not save the best model, and how to export it."""
    main = summary.get("main_best")
    if main is None:
        return []
    own = -main["loss"] if summary.get("evaluates_reward") else main["loss"]
    return [
        f"the best that the main learner, {main['learner']}, has seen and could save is {own:.3f}; "
        f"another learner measured {_result_text(summary, 'best', summary['loss_best'])}",
        _best_model_line(summary),
    ]


def _best_model_line(summary: Mapping[str, Any]) -> str:
    """The command that exports the best model, or the best one that is still kept."""
    export = f"decodiloco export {quote(summary['dir'])}"
    if _is_kept(summary, summary["loss_best_step"]):
        return f"  the best model: {export} --best -o best"
    gone = "  that model was deleted to stay within the store's budget (retention.budget_mb)"
    kept = summary.get("best_kept")  # not in older summaries
    if kept is None:
        return gone
    command = f"{export} --merge {kept['step']} -o best"
    return f"{gone}; the lowest loss of a kept one is {kept['loss']:.3f}: {command}"


def _is_kept(summary: Mapping[str, Any], merge: int) -> bool:
    """Whether the store has the state at this merge. An older summary does not tell, so yes."""
    return any(first <= merge <= last for first, last in summary.get("states", [(merge, merge)]))


def _is_clear_rise(best: float, last: float) -> bool:
    """Whether the last validation loss is so far above the best that it is worth a warning.

    A large fraction of the best loss always is. A small fraction is only if it is also large in
    absolute terms, since near zero a few percent are noise.
    """
    rise = last - best
    if rise > UNSETTLED_RISE_SHARE * abs(best):
        return True
    return rise > max(RISE_MIN, LOSS_RISE_MIN * abs(best))


def _incident_lines(summary: Mapping[str, Any]) -> list[str]:
    """Warnings for the loss spikes of learners, with the command that undoes each.

    A rise of the validation loss alone is often overfitting, which `_loss_lines` reports.
    """
    lines = []
    for incident in summary.get("incidents", ()):  # not in older summaries
        if incident["learners"]:
            lines.append(f"WARNING: {incident['text']}")
            if _is_kept(summary, incident["fork_step"]):  # `retain --shrink` may have deleted it
                lines.append(f"  to undo it: {incident['command']}")
    return lines


def _end_lines(summary: Mapping[str, Any]) -> list[str]:
    """How the learners ended: who left, hung or failed, and whether their models agree."""
    early = ", ".join(summary["left_early"])
    lines = [f"left before the end: {early}"] if early else []
    for id_ in summary.get("hung", ()):
        log = f"{summary['dir']}/logs/learner-{id_}.log"
        lines.append(f"WARNING: the script of learner {id_} hung; see {log}")
    for id_ in summary.get("given_up", ()):  # not in older summaries
        log = f"{summary['dir']}/logs/learner-{id_}.log"
        lines.append(f"WARNING: learner {id_} kept failing and was not restarted again; see {log}")
    if summary["digests_equal"]:
        lines.append(f"{_agreement_text(summary)}: {summary['digest'][:16]}")
    lines.extend(weights_lines(summary))
    lines.extend(own_lines_notes(summary))
    if summary["digests_equal"] is not False:
        return lines
    return [*lines, "ALARM: the learners ended with different models"]


def _agreement_text(summary: Mapping[str, Any]) -> str:
    """The words before the final model's digest, which say who ended with that model.

    A user's script may change its weights after the run's end, so scripts are said to agree only if
    each has reported that it still had them at its exit.
    """
    if not summary.get("is_script"):
        who = "the other learners" if summary["left_early"] else "all learners"
        return f"{who} ended with the same model"
    if summary.get("scripts_kept_model"):
        return "all scripts that this command started ended with the same model"
    return "the run's final model"


def _kill_lines(summary: Mapping[str, Any]) -> list[str]:
    """The injected kills, the time until a takeover, and the learners' steps meanwhile."""
    if not summary["kills"]:
        return []  # kills from outside are not on the tape
    injected_kills = summary["struck"]
    # An older summary has only `step`, the merge that a kill was planned for.
    kills = ", ".join(
        f"{kill['target']} at merge {kill.get('merge', kill['step'])}" for kill in injected_kills
    )
    lines = [f"killed with kill -9: {kills}"]
    if summary["takeover_seconds"] is not None:
        successor = "a new syncer" if summary.get("is_script") else "a standby syncer"
        lines.append(f"{successor} took over within {summary['takeover_seconds']:.1f} s")
    for outage in summary["outages"]:
        steps = ", ".join(f"{id_} +{count}" for id_, count in outage["learners_stepped"].items())
        stalled = [id_ for id_, count in outage["learners_stepped"].items() if count == 0]
        verdict = f"; STALLED: {', '.join(stalled)}" if stalled else "; none stalled"
        progress = f"{steps}{verdict}" if steps else "no heartbeats"
        lines.append(f"learner steps while {outage['syncer']} was down: {progress}")
    return lines


def _rejoin_lines(summary: Mapping[str, Any]) -> list[str]:
    joins = summary.get("lives", {})
    rejoined = [f"{id_} ({_count(count - 1, 'time')})" for id_, count in joins.items() if count > 1]
    return [f"learners that rejoined: {', '.join(rejoined)}"] if rejoined else []


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
