"""Tracks which weights a script's model holds, so that it saves those that it has evaluated.

A model usually holds the learner's own weights. For an evaluation, `show` puts the merged weights
in their place, until `hide`. Where the session hands out batches or steps, they stay until training
goes on. The script may also load weights, such as its best ones, which must not be lost. After the
run's end, the model holds the final weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from blake3 import blake3

from decodiloco.errors import warn
from decodiloco.fragments.part import local_tensor
from decodiloco.fragments.trained_tensors import reshard
from decodiloco.fragments.untrained import running_statistics
from decodiloco.learner.checkpoint.inner_state import fingerprint
from decodiloco.learner.checkpoint.registered import Pairs
from decodiloco.learner.membership import Member
from decodiloco.learner.step_hook import with_hooks
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.launch import Launch
from decodiloco.session.weights.siblings import AFTER_EVALUATION, LAST_LINES, FileLocks

# A stale step takes its gradient at the merged weights. So many are tolerated, plus this fraction.
STALE_STEPS_MIN = 16
STALE_FRACTION_MAX = 0.25


class ShownWeights:
    """Swaps a model between own, merged and final weights. Every rank must make the same calls."""

    def __init__(self, trained: UserModel, member: Member) -> None:
        self.file_locks = FileLocks()  # on the script's files, against this machine's learners
        self.is_evaluating = False  # from `show`, with its download, until training goes on
        self._trained = trained
        self._member = member
        self._is_shown = False  # whether the model holds the merged weights
        self._marked: list[object] = []  # fingerprints, as the script got the weights
        self._evaluated: set[str] = set()  # digests of the weights of all evaluations
        self._copies: Pairs = []  # live tensors and their values, if the script may train them
        self._own: Pairs = []  # the parameters and their values when the script left its loop
        # Torch's count of writes to each parameter, as the script got them.
        self._writes: list[int] = []
        # Whether the script writes all parameters between its steps, as when it clamps them; then
        # such a write after the last step is no load either.
        self._writes_between_steps = False
        self._steps = 0  # optimizer steps so far
        self._stale_steps = 0  # those of them that were made from the merged weights

    @property
    def are_loaded(self) -> bool:
        """Whether the model holds weights that the script has put there, such as its best."""
        if self._own:  # its best weights may be those that it has just evaluated
            has_changed = any(not live.cpu().equal(values) for live, values in self._own)
            return has_changed or (self._is_shown and self.are_overwritten)
        if self._is_shown:
            return bool(self.changed())
        return self.are_overwritten and not self._writes_between_steps

    @property
    def are_converted(self) -> bool:
        """Whether the script has moved or cast the model since `set_aside`."""
        pairs = zip(self._own, self._parameters(), strict=False)
        return any(old.data_ptr() != new.data_ptr() for (old, _), new in pairs)

    def mark(self, is_training: bool = False) -> None:
        """Notes the parameters' counts of writes, so that a later write to all shows as a load.

        If the script `is_training`, writes are expected, and the counts are forgotten instead.
        """
        if is_training and self._writes:
            self._writes_between_steps = self.are_overwritten
        parameters = () if is_training else self._trained.state.trained
        self._writes = [parameter._version for parameter in parameters]

    def show(self) -> None:
        """Puts the merged weights into the model, unless it has them already."""
        self.is_evaluating = True
        self._trained.hooks.is_paused = True
        self.file_locks.end(AFTER_EVALUATION)
        if not self._is_shown:
            self._own = []
            self._member.show_merged()
            self._is_shown = True

    def set_aside(self) -> None:
        """Copies the weights for the last merge when the loop is left, in case the script loads."""
        if not self.are_loaded:
            self.mark()
            self._own = _copies_of(self._parameters())

    @contextmanager
    def own(self) -> Iterator[None]:
        """In this block the model holds the learner's own weights, for the last merges.

        Weights that the script has loaded come back afterwards.
        """
        statistics = running_statistics(self._trained.module).values()
        loaded = _copies_of([*self._parameters(), *statistics]) if self.are_loaded else []
        if loaded and not (self._own or self._is_shown):
            warn(
                "the weights that the script has loaded are merged as its last training, which "
                "changes the run's final model; call session.finish() before you load them"
            )
        _write(self._own if loaded else [])
        self._marked = []
        self.hide()
        yield
        self._writes_between_steps = False
        self.mark()
        _write(loaded)

    def keep(self, has_batch: bool) -> None:
        """Leaves the merged weights in the model after an evaluation, until `hide`.

        A loop that `has_batch` makes its next step from them; `hide` moves that to its own weights.
        """
        self._trained.hooks.is_paused = False
        is_too_frequent = self._stale_steps > STALE_STEPS_MIN + STALE_FRACTION_MAX * self._steps
        if has_batch and is_too_frequent:
            warn("evaluations are too frequent for saving their weights; evaluate after the step")
            self.hide()
            return
        parameters = self._parameters()
        self._marked = [*map(fingerprint, parameters)]
        self._evaluated.add(_digest_of(self._marked))
        self._copies = _copies_of(parameters if has_batch else [])
        self.mark(is_training=has_batch)

    def hide(self, has_stepped: bool = False) -> None:
        """Gives the learner its own weights back, with what the script has done since `keep`."""
        self._steps += has_stepped
        self.is_evaluating = False
        self._trained.hooks.is_paused = False
        self._own = []
        if not self._is_shown or self._member.view.has_ended:
            return
        replaced = [] if has_stepped else _copies_of(self.changed())
        moves = [(live, _take_back(live, old)) for live, old in self._copies if has_stepped]
        self._is_shown = False
        self._marked = []
        self._copies = []
        self._stale_steps += has_stepped
        self.file_locks.end(AFTER_EVALUATION)
        self._member.hide_merged()
        for live, move in moves:
            live.add_(move.to(live.device))
        _write(replaced)
        if replaced:
            warn(
                "training goes on from weights that the script changed after an evaluation; to "
                "evaluate other weights, such as an EMA, swap them in and out within that function"
            )

    def changed(self) -> list[torch.Tensor]:
        """Returns the parameters whose values differ from those at the last `keep` or `finish`."""
        marked = zip(self._parameters() if self._marked else (), self._marked, strict=False)
        return [parameter for parameter, mark in marked if fingerprint(parameter) != mark]

    def finish(self, may_train: bool, is_lazy: bool = False) -> None:
        """Remembers the final weights, which the model holds now, and waits for the lock to save.

        A loop that `may_train` on batches read ahead needs a whole copy for `restore_final`, on
        each replica. With `is_lazy`, for a loop that has shown no sign of reading ahead, the
        parameters are copied only when another step comes.
        """

        def copy_weights(*_: object) -> None:
            if len(self._copies) == len(others):  # the parameters are not copied yet
                self._copies += _copies_of(self._parameters())

        self._trained.hooks.close()
        self._marked = [*map(fingerprint, self._parameters())]
        others = self._statistics() if may_train else []
        self._copies = _copies_of(others)
        if may_train and is_lazy:
            untraced: Any = torch.compiler.disable
            for optimizer in self._trained.optimizers:
                with_hooks(optimizer).register_step_pre_hook(untraced(copy_weights))
        elif may_train:
            copy_weights()
        self.file_locks.take(LAST_LINES)

    def restore_final(self) -> None:
        """Undoes what the loop has done to the model and its averages since `finish`."""
        final = *self._statistics(), *self._parameters()
        for live, (_, values) in zip(final, self._copies, strict=False):
            live.data.copy_(values)

    def restore_statistics(self) -> None:
        """Undoes what batches after the last step have done to the running statistics.

        Weights that the script has loaded since keep their own. The averages stay as the script
        has updated them: all learners do that from the same average and the same final weights.
        """
        if not self.changed():
            statistics = running_statistics(self._trained.module).values()
            for live, (_, values) in zip(statistics, self._copies, strict=False):
                live.data.copy_(values)

    def tell_launcher(self) -> None:
        """Marks whether the script exits with the final weights, or else with which."""
        launch = Launch.read()
        if not self.changed():
            launch.mark("kept")
            return
        launch.mark("replaced")
        digest = _digest_of([*map(fingerprint, self._parameters())])
        launch.mark_weights(digest)
        # After a restart, the best weights may be those that an earlier start has evaluated.
        if digest in self._evaluated or self._member.view.is_restart:
            launch.mark("restored")

    @property
    def are_overwritten(self) -> bool:
        """Whether every parameter was written to since `mark`."""
        counts = zip(self._trained.state.trained, self._writes, strict=False)
        return bool(self._writes) and all(parameter._version != old for parameter, old in counts)

    def _statistics(self) -> list[torch.Tensor]:
        """Returns the model's running statistics and the averages in the script's `state`."""
        others = running_statistics(self._trained.module) | self._trained.state.averages()
        return [*others.values()]

    def _parameters(self) -> list[torch.Tensor]:
        """Returns this rank's shard of each trained parameter."""
        reshard(self._trained.module)
        return [*map(local_tensor, self._trained.state.trained)]


def _digest_of(fingerprints: list[object]) -> str:
    """A word that is the same in all processes with these weights."""
    return blake3(repr(fingerprints).encode()).hexdigest(8)


def _copies_of(tensors: list[torch.Tensor]) -> Pairs:
    """Pairs each tensor with a copy of its values on the CPU."""
    return [(tensor, tensor.to("cpu", copy=True)) for tensor in tensors]


def _write(pairs: Pairs) -> None:
    """Writes the saved values of each pair back into its live tensor."""
    for live, values in pairs:
        live.copy_(values)


def _take_back(live: torch.Tensor, old: torch.Tensor) -> torch.Tensor:
    """Restores `live`, and returns how far it had moved, in the memory of `old`."""
    move = live.cpu() - old
    live.copy_(old)
    return old.copy_(move)
