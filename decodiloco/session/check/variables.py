"""Names the variables of a script that matter to its result, and that `join` was not given."""

from __future__ import annotations

import inspect
import sys
import weakref
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import torch
from torch import nn

from decodiloco.learner.checkpoint.inner_state import fingerprint
from decodiloco.learner.checkpoint.registered import BEST_NAME, address
from decodiloco.learner.tensors.masters import sample_of
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session import warn
from decodiloco.session.outside import STEPS_FACTOR
from decodiloco.session.work_report import FIRST_STEPS

LOOKED_STEPS = frozenset(STEPS_FACTOR**power for power in range(9))
DEPTH_MAX, MEMBERS_MAX, VALUES_MAX = 2, 2000, 50_000
OPAQUE_PACKAGES = ("builtins", "torch", "decodiloco")  # their objects hold nothing of the script
SAMPLE_MIN = 32  # fewer values are similar by chance
SIMILARITY_MIN = 0.5  # of an average and the weights; moments and gradients have next to none


class VariableWatch:
    """`HeapWatch` finds parameters wherever they are; this finds plain tensors and numbers."""

    def __init__(self, trained: UserModel) -> None:
        self.batch_checksum = 0  # of the first batches, once they are found
        self._trained = trained
        self._steps = 0
        self._seen: dict[str, tuple[torch.Tensor, Any, int]] = {}
        self._first_rows: dict[str, int] = {}

    def after_step(self) -> None:
        self._steps += 1
        if self._steps <= FIRST_STEPS or self._steps in LOOKED_STEPS:
            # The objects of a script may be anything, and another thread may change them.
            with suppress(AttributeError, RuntimeError, TypeError):
                self._look()

    def _look(self) -> None:
        trained, entries = self._trained, self._trained.state.entries
        given = [entries, *(x for x in entries.values() if not isinstance(x, int | float))]
        found = dict(islice(_variables({*map(id, given)} - {id(None)}), VALUES_MAX))
        lost = [x for x in found if BEST_NAME.search(x) and _is_initial(found[x])]
        if self._steps == 1 and lost:
            warn(
                f"`{lost[0]}` starts over after a restart, so a worse model may replace the "
                "best file; keep it in a dict, and pass that to join as `state`"
            )
        idle = [x for x in found if issubclass(type(found[x]), torch.optim.Optimizer)]
        if self._steps == 1 and idle and type(trained.optimizers[0]) is torch.optim.Optimizer:
            warn(f"a restart loses the state of `{idle[0]}`; pass it to join as `optimizer`")
        tensors = {name: x for name, x in found.items() if type(x) is torch.Tensor and address(x)}
        self._name_averages(tensors)
        if self._steps <= FIRST_STEPS:
            self._find_batch(tensors)

    def _find_batch(self, tensors: dict[str, torch.Tensor]) -> None:
        """The first variable with rows and without a gradient that changes between two looks."""
        for name, each in tensors.items():
            if name.isidentifier() and each.ndim > 1 and not each.requires_grad:
                mark = zlib.crc32(fingerprint(each[:1])[1])
                if self._first_rows.setdefault(name, mark) != mark:
                    self.batch_checksum = self.batch_checksum or mark ^ self._first_rows[name]

    def _name_averages(self, tensors: dict[str, torch.Tensor]) -> None:
        trained = self._trained
        weights = max(trained.module.parameters(), key=lambda x: (x.requires_grad, x.numel()))
        kept = *trained.masters.values(), *trained.module.buffers()
        known = {*trained.state.addresses(), *map(address, kept)}
        before, self._seen = self._seen, {}
        for name, each in tensors.items() if type(weights) is nn.Parameter else ():
            if each.shape != weights.shape or address(each) in known or BEST_NAME.search(name):
                continue
            old, same, changes = before.get(name, (now := sample_of(each), weakref.ref(each), 0))
            self._seen[name] = now, weakref.ref(each), (changes := changes + (not now.equal(old)))
            if same() is not each and not changes + 1 == self._steps == FIRST_STEPS:
                continue  # it is replaced, but not in every step: a snapshot, as for a save
            is_near = torch.cosine_similarity(now, sample_of(weights), 0) > SIMILARITY_MIN
            if is_near and len(now) >= SAMPLE_MIN and not now.equal(old):
                warn(
                    f"`{name.partition('[')[0]}` is an average or a copy of the weights, which a "
                    "restart loses and which differs between learners; pass it to join in `state`"
                )


def _is_initial(value: Any) -> bool:
    """A best value that the script has loaded by itself is none of these."""
    return type(value) in (int, float) and (value in (0, -1) or abs(value) >= 100)


def _variables(seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Those of the calling functions outside libraries, and their members, nearest first."""
    queue, frame = deque[tuple[str, Any, int]](), inspect.currentframe()
    while frame := frame and frame.f_back:
        is_ours = frame.f_globals.get("__name__", "").startswith("decodiloco.")
        if not (is_ours or "/lib/python" in frame.f_code.co_filename):
            own = frame.f_locals
            queue.extend((*each, 0) for each in [*own.items(), *frame.f_globals.items()])
            # A function's are a snapshot, which would keep its tensors alive. Unless the script or
            # a debugger holds it, only the frame, `own` and the count refer to it.
            is_snapshot = type(own) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
            if is_snapshot and sys.getrefcount(own) <= 3:
                own.clear()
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
            members = ((f"{name}.{key}", each) for key, each in vars(value).items())
        if depth < DEPTH_MAX and (listed := [*islice(members, MEMBERS_MAX)]):
            seen.add(id(value))
            queue.extend((*each, depth + 1) for each in listed)
