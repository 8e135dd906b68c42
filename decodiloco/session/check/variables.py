"""Warns of variables that matter to a script's result, and that `join` was not given.

Under `up --check`, it *looks* at the variables of the calling functions after a few of the steps.
"""

from __future__ import annotations

import inspect
import weakref
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import torch
from torch import nn

from decodiloco.errors import warn
from decodiloco.learner.checkpoint.inner_state import fingerprint
from decodiloco.learner.checkpoint.registered import BEST_NAME, address
from decodiloco.learner.tensors.masters import sample_of
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session.check.outside import STEPS_FACTOR
from decodiloco.session.work_report import FIRST_STEPS

LOOKED_STEPS = frozenset(STEPS_FACTOR**power for power in range(9))
DEPTH_MAX = 2  # levels of containers and attributes below a variable
MEMBERS_MAX = 2000  # of one container or object
VALUES_MAX = 50_000  # in one look
OPAQUE_PACKAGES = ("builtins", "torch", "decodiloco")  # their objects hold nothing of the script
SAMPLE_MIN = 32  # fewer values are similar by chance
SIMILARITY_MIN = 0.5  # of an average and the weights; moments and gradients have next to none


class VariableWatch:
    """Searches the script's plain tensors and numbers; `HeapWatch` searches its parameters."""

    def __init__(self, trained: UserModel) -> None:
        self.batch_checksum = 0  # of the first batches, once they are found
        self._trained = trained
        self._steps = 0
        # By name, each tensor with the shape of the weights: a sample, a weak reference, and how
        # often it has changed.
        self._seen: dict[str, tuple[torch.Tensor, Any, int]] = {}
        self._first_rows: dict[str, int] = {}  # by name, the checksum of a tensor's first row

    def after_step(self) -> None:
        """Counts a step. It looks at the variables after the first ones, then ever more rarely."""
        self._steps += 1
        if self._steps <= FIRST_STEPS or self._steps in LOOKED_STEPS:
            # The objects of a script may be anything, and another thread may change them.
            with suppress(AttributeError, RuntimeError, TypeError):
                self._search_variables()

    def _search_variables(self) -> None:
        """Warns of a best loss, an optimizer or an average that a restart would lose."""
        trained = self._trained
        entries = trained.state.entries
        given = [entries, *(x for x in entries.values() if not isinstance(x, int | float))]
        variables = dict(islice(_variables({*map(id, given)} - {id(None)}), VALUES_MAX))
        lost = [x for x in variables if BEST_NAME.search(x) and _is_initial(variables[x])]
        if self._steps == 1 and lost:
            warn(
                f"`{lost[0]}` starts over after a restart, so a worse model may replace the "
                "best file; keep it in a dict, and pass that to join as `state`"
            )
        optimizers = [x for x in variables if issubclass(type(variables[x]), torch.optim.Optimizer)]
        got_no_optimizer = type(trained.optimizers[0]) is torch.optim.Optimizer  # `join`'s stand-in
        if self._steps == 1 and optimizers and got_no_optimizer:
            warn(f"a restart loses the state of `{optimizers[0]}`; pass it to join as `optimizer`")
        tensors = {
            name: x for name, x in variables.items() if type(x) is torch.Tensor and address(x)
        }
        self._warn_of_averages(tensors)
        if self._steps <= FIRST_STEPS:
            self._find_batch(tensors)

    def _find_batch(self, tensors: dict[str, torch.Tensor]) -> None:
        """Sets `batch_checksum` from the variable that seems to hold the batch.

        That is the first one with rows and without a gradient that changes between two looks.
        """
        for name, tensor in tensors.items():
            may_be_batch = name.isidentifier() and tensor.ndim > 1 and not tensor.requires_grad
            if may_be_batch:
                checksum = zlib.crc32(fingerprint(tensor[:1])[1])
                if self._first_rows.setdefault(name, checksum) != checksum:
                    self.batch_checksum = self.batch_checksum or checksum ^ self._first_rows[name]

    def _warn_of_averages(self, tensors: dict[str, torch.Tensor]) -> None:
        """Warns of each unregistered tensor that changes and resembles the largest parameter."""
        trained = self._trained
        weights = max(trained.module.parameters(), key=lambda x: (x.requires_grad, x.numel()))
        kept = *trained.masters.values(), *trained.module.buffers()
        known = {*trained.state.addresses(), *map(address, kept)}
        before = self._seen
        self._seen = {}
        if type(weights) is not nn.Parameter:
            return
        for name, tensor in tensors.items():
            if tensor.shape != weights.shape or address(tensor) in known or BEST_NAME.search(name):
                continue
            now = sample_of(tensor)
            old, old_tensor, changes = before.get(name, (now, weakref.ref(tensor), 0))
            has_changed = not now.equal(old)
            changes += has_changed
            self._seen[name] = now, weakref.ref(tensor), changes
            changes_in_every_step = changes + 1 == self._steps == FIRST_STEPS
            if old_tensor() is not tensor and not changes_in_every_step:
                continue  # it is replaced now and then: a snapshot, as for a save
            is_near = torch.cosine_similarity(now, sample_of(weights), 0) > SIMILARITY_MIN
            if is_near and len(now) >= SAMPLE_MIN and has_changed:
                warn(
                    f"`{name.partition('[')[0]}` is an average or a copy of the weights, which a "
                    "restart loses and which differs between learners; pass it to join in `state`"
                )


def _is_initial(value: Any) -> bool:
    """Whether a best loss or score still looks like its starting value, and not a loaded one."""
    return type(value) in (int, float) and (value in (0, -1) or abs(value) >= 100)


def _variables(seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yields name and value of the script's variables and their members, nearest first.

    It reads the frames of the calling functions outside libraries, and skips the ids in `seen`.
    """
    queue = deque[tuple[str, Any, int]]()  # name, value and depth
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        is_ours = frame.f_globals.get("__name__", "").startswith("decodiloco.")
        if not (is_ours or "/lib/python" in frame.f_code.co_filename):
            variables = [*frame.f_locals.items(), *frame.f_globals.items()]
            queue.extend((*entry, 0) for entry in variables)
    while queue:
        name, value, depth = queue.popleft()
        if id(value) in seen or name.startswith("__"):
            continue
        yield name, value
        kind = type(value)
        members: Iterable[tuple[str, Any]] = ()
        if issubclass(kind, dict | list | tuple):
            items = dict.items(value) if issubclass(kind, dict) else enumerate(value)
            members = ((f"{name}[{k if type(k) in (str, int) else id(k)!r}]", v) for k, v in items)
        elif kind.__dictoffset__ and kind.__module__.partition(".")[0] not in OPAQUE_PACKAGES:
            attributes = getattr(value, "__dict__", {})  # some classes in C hide theirs
            members = ((f"{name}.{key}", entry) for key, entry in attributes.items())
        if depth < DEPTH_MAX and (listed := [*islice(members, MEMBERS_MAX)]):
            seen.add(id(value))
            queue.extend((*entry, depth + 1) for entry in listed)
