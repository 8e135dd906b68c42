"""Says how learners have divided a script's work, and what to change if that may cost loss."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from streams.event_parts import BatchPart, PartLimit

NORM_ROWS_ENOUGH = 32  # see docs/explanation/global-batch.md
GAPS_IN_ORDER = (
    "the loader does not shuffle, and each learner sees only a part of its order; a state that the "
    "script carries from one batch to the next, as of a recurrent net, is stale after each gap"
)
DIVIDED_AVERAGE = (
    "a learner with fewer steps also updates an EMA less often, so an EMA lags behind and differs "
    "between learners unless it is in `state`; if the script keeps one, pass "
    'state={"ema": ema} to join'
)

_ADVICE: Mapping[PartLimit, str] = {
    "script": "If the script can train on smaller batches, pass split_batches=True to `join` or "
    "the callback",
    "setting": "The run has divide=steps, like all runs of 0.4; create one with divide=auto",
    "data": "To divide batches, use a DataLoader with a batch_size over an indexed dataset, or "
    "session.batch_size in a loop by steps",
    "groups": "This trainer needs whole batches; use fewer learners, or train longer",
    "rows": "A batch has too few rows; use fewer learners",
    "norm": "BatchNorm needs that many rows; use fewer learners",
    # Only release 0.5 reports this.
    "device": "Smaller batches were hardly faster here; use fewer learners, or keep the steps "
    "with --set divide=batch",
}


def part_text(part: BatchPart) -> str:
    """A learner's part of the batch and of the steps, in words that follow "takes"."""
    sizes = []
    if part.batches < part.script_batches:
        sizes.append(f"{part.batches:g} of {part.script_batches} accumulated batches")
    if part.rows < part.script_rows:
        sizes.append(f"{part.rows} of {part.script_rows} rows")
    batch = " with ".join(sizes) or "the whole batch"
    batch += _optimizer_changes(part)
    has_about_all_steps = 0.85 < part.steps < 1.25
    if has_about_all_steps:
        return f"{batch}, and all of the script's steps{_norm_cost(part)}"
    if part.steps > 1:
        return f"{batch}, and {part.steps:.1f} times the steps, because of here.batch_size_max"
    text = f"{batch}, and {100 * part.steps:.0f} % of the script's steps"
    if not part.divides_steps:
        return text + _norm_cost(part)
    return f"{text}. Fewer steps can raise the loss by 10 % or more. {_ADVICE[part.limit]}"


def _optimizer_changes(part: BatchPart) -> str:
    """How the optimizer follows the part, and the setting that prevents it."""
    text = ""
    if part.lr_factor != 1:
        text += f" at {part.lr_factor:g} times the learning rate"
    if part.momentum_power != 1:
        text += ", with less momentum"
    if part.decay_factor != 1:
        text += " and weight decay"
    return f"{text} (--set scale_optimizer=false turns that off)" if text else ""


def _norm_cost(part: BatchPart) -> str:
    """What is done for BatchNorm; or else what it may cost, judged by the rows."""
    if part.pooled_norms:
        layers = "layer" if part.pooled_norms == 1 else "layers"
        return (
            f". Statistics are pooled over recent steps in {part.pooled_norms} BatchNorm {layers} "
            "with few values per channel; adapt_batch_norm=false turns that off"
        )
    is_unchecked = part.limit == "norm" and part.pooled_norms is None
    if not is_unchecked or part.rows >= min(NORM_ROWS_ENOUGH, part.script_rows):
        return ""
    return (
        f". BatchNorm on fewer than {NORM_ROWS_ENOUGH} rows can raise the loss by 10 to 30 %; "
        "use fewer learners or a larger batch"
    )


def part_lines(parts: Mapping[str, BatchPart]) -> list[str]:
    """One line for all learners with the same part."""
    groups = defaultdict(list)
    for learner in sorted(parts):
        groups[part_text(parts[learner])].append(learner)
    lines = []
    for text, ids in groups.items():
        if len(ids) > 1:
            lines.append(f"learners {', '.join(ids)} each take {text}")
        else:
            lines.append(f"learner {ids[0]} takes {text}")
    return lines
