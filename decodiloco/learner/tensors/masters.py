"""Master weights: an optimizer's own copies of the parameters, usually in float32.

Each optimizer step overwrites a parameter with its master, so a version must be written into both.

`RegisteredCopies` keeps other copies of the weights in step, and `HiddenMasterWatch` notices
masters that the user has not declared. Both compare samples of tensors, which are cheap to read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import starmap

import torch
from torch import nn
from torch.optim import Optimizer

from decodiloco.errors import ModelUnfit
from decodiloco.fragments.part import local_tensor, part_of
from decodiloco.learner.checkpoint.registered import address, largest
from decodiloco.learner.tensors.user_model import UserModel

SAMPLE_ELEMENTS = 4096  # enough to tell a copy from another tensor, and cheap to read from a GPU
# Reaches masters in the state or groups of a wrapped optimizer, without walking all that it refers
# to.
SEARCH_DEPTH_MAX = 6
WATCHED_STEPS_MAX = 8  # reading a sample waits for the device, so only the first merges do


def optimized_tensors(
    model: UserModel, parameters: Mapping[str, nn.Parameter]
) -> dict[str, torch.Tensor]:
    """Each parameter's master, or the parameter itself. Raises ModelUnfit for a wrong master."""
    names = {id(parameter): name for name, parameter in parameters.items()}
    optimized: dict[str, torch.Tensor] = dict(parameters)
    for parameter, master in model.masters.items():
        name = names.get(id(parameter))
        if name is None or not isinstance(master, torch.Tensor):
            raise ModelUnfit("join: `masters` must map trained parameters of the model to tensors")
        if master.shape != parameter.shape or part_of(master) != part_of(parameter):
            raise ModelUnfit(f"the master of {name} must have its shape and its sharding")
        optimized[name] = master
    return optimized


def optimizer_keys(
    model: UserModel, parameters: Mapping[str, nn.Parameter]
) -> dict[str, torch.Tensor]:
    """The tensors under which the optimizers keep their state: parameters or masters."""
    groups = [group for optimizer in model.optimizers for group in optimizer.param_groups]
    held = {id(tensor) for group in groups for tensor in group["params"]}
    return {
        name: master if id(master) in held else parameters[name]
        for name, master in optimized_tensors(model, parameters).items()
    }


@contextmanager
def keeping_masters(model: UserModel) -> Iterator[None]:
    """Puts masters that live in `optimizer.state` back after the block has replaced that state.

    They hold the run's newest version, and merged weights go into them; a checkpoint's are old.
    """
    masters = {id(master) for master in model.masters.values()}
    entries = [
        (optimizer, held, key, value)
        for optimizer in model.optimizers
        for held, fields in optimizer.state.items()
        if isinstance(fields, dict)
        for key, value in fields.items()
        if id(value) in masters
    ]
    yield
    for optimizer, held, key, master in entries:
        if fields := optimizer.state.get(held):  # an empty entry asks for initialization
            fields[key] = master


class RegisteredCopies:
    """Keeps the copies of the weights in `state` in step with what the run writes.

    A copy that an optimizer holds, such as the slow weights of Lookahead, is moved along with each
    merge, because it would otherwise undo the merge. A copy of the script's initial weights, such
    as a new EMA, is set to the run's weights once it is seen to change. Until then it may be a
    frozen reference model.
    """

    def __init__(self, model: UserModel) -> None:
        self._state = model.state
        copies = model.state.copies().values()
        in_optimizers: set[int] = set()
        if copies:
            in_optimizers = {address(tensor) for _, tensor in _tensors_in(model.optimizers)}
        # Pairs of a copy that an optimizer holds, and the model's tensor.
        self._held = [
            pair for pairs in copies for pair in pairs if address(pair[0]) in in_optimizers
        ]
        model.state.left_out |= {address(own) for own, _ in self._held}
        # A sample of each entry that equals the script's initial weights.
        self._initial = {
            name: sample_of(largest(pairs)[0])
            for name, pairs in model.state.copies().items()
            if all(starmap(_is_copy, pairs))
        }
        self._steps = 0
        self._was_replaced = False  # the script's weights, by others of the run

    def after_step(self) -> None:
        """Sets a copy of the initial weights to the model's, once it is seen to have changed."""
        self._steps += 1
        # Sampling waits for the device, so it is done only after steps 1, 2, 4, 8 and so on.
        is_sampled_step = self._steps.bit_count() == 1
        may_be_outdated = self._was_replaced and not self._state.is_restored
        if not (is_sampled_step and may_be_outdated):
            return
        for name, pairs in self._state.copies().items():
            if name not in self._initial:
                continue
            if not sample_of(largest(pairs)[0]).equal(self._initial[name]):
                del self._initial[name]
                for own, weights in pairs:
                    local_tensor(own).copy_(local_tensor(weights))

    @contextmanager
    def following(self, parameters: Iterable[torch.Tensor], overwrite: bool) -> Iterator[None]:
        """Moves the optimizers' copies along with what the block writes into these parameters.

        Each copy keeps its offset from its parameter, unless the block is to `overwrite` it.
        """
        written = {id(parameter): parameter for parameter in parameters}
        local = [[*map(local_tensor, pair)] for pair in self._held if id(pair[1]) in written]
        is_before_training = self._initial and not self._steps
        before = [(tensor, sample_of(tensor)) for tensor in written.values() if is_before_training]
        offsets = [0 if overwrite else own - weights.to(own) for own, weights in local]
        yield
        self._was_replaced |= any(not sample_of(tensor).equal(old) for tensor, old in before)
        for (own, weights), offset in zip(local, offsets, strict=True):
            own.copy_(weights.to(own) + offset)


@dataclass(slots=True)
class _Suspect:
    """A tensor of an optimizer that equalled a parameter before merged weights were applied."""

    name: str
    path: str  # the expression that reaches it, for the error
    tensor: torch.Tensor
    before: torch.Tensor
    applied: torch.Tensor | None = None  # like `before`, a sample of the parameter


class HiddenMasterWatch:
    """Notices masters that were not passed to `join`, at the step that undoes merged weights.

    A step back to the old values proves nothing, since training may go there too. So the optimizer
    must also hold a tensor that equals the parameter before the merged weights are applied, and
    after the next step.
    """

    def __init__(self, model: UserModel, parameters: Mapping[str, nn.Parameter]) -> None:
        self._optimizers = model.optimizers
        self._parameters = parameters
        # Ids of the parameters and the declared masters, which are no suspects.
        self._known = {
            id(tensor) for tensor in (*model.module.parameters(), *model.masters.values())
        }
        self._suspects: list[_Suspect] = []
        self._remaining_steps = WATCHED_STEPS_MAX
        self._has_searched = False  # since the last step

    def before_applying(self, names: tuple[str, ...]) -> None:
        """Looks in the optimizers for a copy of the largest of these parameters, once per step."""
        if not self._remaining_steps or self._has_searched:
            return
        self._remaining_steps -= 1
        self._has_searched = True
        name = max(names, key=lambda name: self._parameters[name].numel())
        parameter = self._parameters[name]
        for path, tensor in _tensors_in(self._optimizers):
            if id(tensor) not in self._known and _is_copy(tensor, parameter):
                self._suspects.append(_Suspect(name, path, tensor, sample_of(parameter)))

    def after_applying(self) -> None:
        """Clears the copies that have followed, by shared memory or through `on_adopt`."""
        self._suspects = [suspect for suspect in self._suspects if not self._follows(suspect)]
        for suspect in self._suspects:
            suspect.applied = sample_of(self._parameters[suspect.name])

    def check(self) -> None:
        """Raises ModelUnfit if a suspect has undone merged weights. Call it after each step."""
        suspects = self._suspects
        self._suspects = []
        self._has_searched = False
        for suspect in filter(self._follows, suspects):
            assert suspect.applied is not None
            now = sample_of(self._parameters[suspect.name])
            if now.dist(suspect.before) < now.dist(suspect.applied):
                raise ModelUnfit(
                    f"the optimizer overwrote the merged {suspect.name} with its own copy, "
                    f"{suspect.path}; pass its copies to `join` as "
                    "masters={parameter: master}, or update them in `on_adopt`"
                )

    def _follows(self, suspect: _Suspect) -> bool:
        """Whether the suspect equals its parameter now."""
        return _is_copy(suspect.tensor, self._parameters[suspect.name])


def sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """A few thousand elements from all over this rank's part, on the host."""
    flat = local_tensor(tensor).reshape(-1)
    # An odd stride meets every column of a matrix whose width is a power of two.
    stride = (flat.numel() // SAMPLE_ELEMENTS) | 1
    return flat[::stride].to("cpu", torch.float32, copy=True)


def _is_copy(tensor: torch.Tensor, parameter: torch.Tensor) -> bool:
    """Whether the tensor equals the parameter in a sample, once rounded to its dtype."""
    return (
        tensor.shape == parameter.shape
        and tensor.layout is torch.strided
        and torch.equal(sample_of(tensor).to(parameter.dtype).float(), sample_of(parameter))
    )


def _tensors_in(optimizers: tuple[Optimizer, ...]) -> Iterator[tuple[str, torch.Tensor]]:
    """Tensors in the optimizers' attributes, each with the expression that reaches it."""
    queue = deque[tuple[str, object, int]](
        (type(optimizer).__name__, optimizer, 0) for optimizer in optimizers
    )
    seen: set[int] = set()
    while queue:
        path, value, depth = queue.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, torch.Tensor):
            yield path, value
        elif depth < SEARCH_DEPTH_MAX:
            queue.extend((path + step, member, depth + 1) for step, member in _members(value))


def _members(value: object) -> list[tuple[str, object]]:
    """The members of a container or an optimizer, each with the expression that selects it."""
    if isinstance(value, list | tuple):
        return [(f"[{index}]", member) for index, member in enumerate(value)]
    if isinstance(value, dict):
        return [
            (f"[{key!r}]" if isinstance(key, str) else "[...]", member)
            for key, member in value.items()
        ]
    if not hasattr(value, "param_groups"):
        return []
    if type(value).__module__.startswith("torch.optim."):  # their state has no masters
        return [(".param_groups", value.param_groups)]
    return [(f".{name}", member) for name, member in vars(value).items()]
