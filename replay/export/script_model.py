"""The model of a user's script: its trained tensors, and the statistics that learners stored."""

from __future__ import annotations

from functools import partial

from decodiloco.training.export.model import ExportedModel, LazyTensor
from replay.progress import Notify
from replay.state.rebuild import StateAt


def statistics_of(state: StateAt, note: Notify) -> list[LazyTensor]:
    """As a state dict has them."""
    step, arrays = state.running_statistics()
    if step != state.step:
        note(f"the running statistics are those of merge {step}, the nearest that has any")
    tensors = []
    for name, flat in arrays.items():
        array = flat.astype("int64").reshape(()) if name.endswith("num_batches_tracked") else flat
        tensors.append(LazyTensor(name, array.shape, partial(list, [array]), str(array.dtype)))
    return tensors


def state_dict_of(state: StateAt, note: Notify) -> ExportedModel:
    """For a model whose class only the script has."""
    untrained, name = state.opening.untrained, state.opening.model_name
    if untrained:
        note(
            f"frozen parameters and constant buffers are not part of a run: {len(untrained)}, such "
            f"as {untrained[0].name}; build the model as your script does, and load with "
            "strict=False"
        )
    return ExportedModel(name, {}, {}, [*state.lazy_parameters(), *statistics_of(state, note)])
