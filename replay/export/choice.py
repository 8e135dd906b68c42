"""Chooses the merge and the architecture that are exported. Loads transformers only if needed."""

from __future__ import annotations

from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from decodiloco.process.progress import Notify
from decodiloco.retention.states import KeptStates, find_best
from decodiloco.training.export.model import (
    ExportedModel,
)
from replay.errors import BeyondHorizon, NotExportable, NotReached
from replay.export.gpt2 import byte_decoder_as_gpt2
from replay.state.rebuild import read_run
from replay.state.rebuilt_state import StateAt
from replay.state.weights_file import save_weights
from replay.tape.source import TapeSource
from streams.events import EvaluationReported

_INSTALL = "pip install 'decodiloco[hf]'"


def exported_model(
    state: StateAt, like: str | None, note: Notify, merged: bool = False
) -> ExportedModel:
    """Builds the model to export from a run's state, in the best form that is known.

    That is the transformers model named `like`, or else the one that the run describes. Without
    either, a script's model is a plain state dict, and the built-in decoder a GPT-2. A run of an
    adapter gives that adapter, or with `merged` its base with the adapter merged in.
    """
    settings = state.opening.run.model
    names_its_model = settings.files or state.opening.adapter or state.opening.model_config
    if like is None and not names_its_model:
        if state.opening.run.is_scripted:
            return state_dict_of(state, note)
        if model := byte_decoder_as_gpt2(settings, state.lazy_parameters()):
            return model
        raise NotExportable(
            f"run {state.run} stores no model config; name its hub model or folder with --like, "
            "or the folder of its saved adapter. For a model that is not from transformers, use "
            "`replay state -o FILE`"
        )
    if not find_spec("transformers"):
        raise NotExportable(f"exporting run {state.run} needs transformers: {_INSTALL}")
    from replay.export.run_model import run_model

    return run_model(state, like, note, merged)


def save_state(state: StateAt, path: Path, like: str | None, note: Notify) -> None:
    """Writes the model as the single safetensors file of `replay state -o`.

    If its transformers model is known, the tensors are named as in that model's checkpoints, with a
    tied one under each name. Otherwise it is a state dict, with notes on what that lacks.
    """
    is_stored = bool(state.opening.run.model.files) and not state.opening.adapter
    if like is not None or (is_stored and find_spec("transformers")):
        model = exported_model(state, like, note)
        kept = {tensor.name: tensor for tensor in model.tensors}
        tied = [
            replace(kept[original], name=name)
            for name, original in model.tied.items()
            if original in kept
        ]
        save_weights(path, [*model.tensors, *tied], state.origin)
        return
    state.save(path, note)
    if not (is_stored or state.opening.adapter):
        _note_untrained(state, "the file", note)
    tensors = state.opening.layout.tensors
    if is_stored:
        note(f"wrote the parameters only; for checkpoint names and buffers, {_INSTALL}")
    elif any(tensor.model_name.endswith(".experts.down_proj") for tensor in tensors):
        note("the experts are fused, as in transformers 5; for transformers 4, add --like MODEL")


def best_evaluation(source: TapeSource, note: Notify) -> EvaluationReported:
    """The run's evaluation with the best validation result, for `export --best`.

    Raises NotReached if there is none, and BeyondHorizon if retention deleted its state.
    """
    with read_run(source) as (opening, _, envelopes):
        run = opening.run.name
        kept = KeptStates(opening.step)
        evaluations = []
        for envelope in envelopes:
            kept.add(envelope)
            if type(envelope.event) is EvaluationReported:
                evaluations.append(envelope.event)
    best, best_kept = find_best(evaluations, kept.has)
    if best is None:
        raise NotReached(
            f"run {run} has no evaluation on its tape, so no merge is the best. Export the newest "
            f"without --best, or a kept state with --merge ({kept.describe()})"
        )
    if any(evaluation.dataset_digest != best.dataset_digest for evaluation in evaluations):
        note("the run was evaluated on several data sets; only losses on the last one are compared")
    if best == best_kept:
        return best
    if opening.run.evaluates_reward:  # the tape has a score as a negated loss
        sign = -1
        kind = "score"
        extreme = "highest"
    else:
        sign = 1
        kind = "loss"
        extreme = "lowest"
    advice = (
        f"The best kept one is --merge {best_kept.step}, with {kind} {sign * best_kept.loss:.4f}"
        if best_kept
        else f"No evaluated state is kept; choose one with --merge ({kept.describe()})"
    )
    raise BeyondHorizon(
        f"run {run}: merge {best.step} has the {extreme} validation {kind}, "
        f"{sign * best.loss:.4f}, but retention deleted its state. {advice}"
    )


def state_dict_of(state: StateAt, note: Notify) -> ExportedModel:
    """Exports a model whose class only the script has: trained tensors and running statistics."""
    _note_untrained(state, "the export", note)
    tensors = [*state.lazy_parameters(), *state.lazy_statistics(note)]
    return ExportedModel(state.opening.model_name, {}, {}, tensors)


def _note_untrained(state: StateAt, what: str, note: Notify) -> None:
    """Names the tensors of the script's state dict that a run does not store."""
    if untrained := state.opening.untrained:
        note(
            f"{what} omits {len(untrained)} frozen parameters or constant buffers, such as "
            f"{untrained[0].name}; build the model as your script does, and load with strict=False"
        )
