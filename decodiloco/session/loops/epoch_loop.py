"""Implements `session.epochs()`: decides where each epoch of this learner begins and ends.

Epochs are ranges of the script's clock. For each one the script gets a *handed loader*
(`EpochBatches`), which asks this loop for batches until the clock reaches the end of that range.

The *clock* is the step at which the script alone would be. A learner that *divides steps* makes
only some of them. A batch is *unreported* until `session.step` follows it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from decodiloco.errors import warn
from decodiloco.session.data.data_order import DataSource, ResumableBatches
from decodiloco.session.loops.handed_loader import EpochBatches
from decodiloco.session.loops.loop import SharedLoop
from streams.codec import pack
from streams.errors import UsageError


class EpochLoop(SharedLoop):
    """The loop of a script with `data`, and the `EpochSource` of its loaders. Call `open` first."""

    has_data = True
    _data: DataSource
    _batches: ResumableBatches  # this learner's batches, without end
    _handed: EpochBatches | None = None  # the loader of the current epoch
    _epoch = 0  # from 0, whatever the script calls its first
    # Whether the last counted step came after the epoch's last batch; then a further step is that
    # of a further optimizer.
    _has_reported_all = False
    _left_out = 0  # batches of earlier epochs that the script did not want

    def open(self, data: DataSource, cursor: Any) -> None:
        """Starts to read this learner's shard of `data` at `cursor`."""
        self._data = data
        self._batches = self._policy.deal(data, cursor, use_state=False, repeats=1)

    @property
    def is_over(self) -> bool:
        """Whether the clock is at its end, or the script has had all batches of its last epoch."""
        has_all = self._handed is not None and self._handed.has_all
        return super().is_over or (self._is_last_epoch and has_all)

    @property
    def has_batch(self) -> bool:
        """Whether a batch awaits its step. Those left over after the last epoch never get one."""
        is_left_over = self._is_last_epoch and self._handed is not None and self._handed.is_used_up
        return super().has_batch and not is_left_over

    def epochs(self, start: int) -> Iterator[tuple[int, Any]]:
        """Yields the number and the loader of each epoch that the run has not finished yet."""
        policy = self._policy
        done = policy.length.resumed_epochs
        if start < done:
            warn(f"this script has {done} epochs fewer than the run; the run's length is used")
        first_number = max(0, start - done)
        while done < policy.length.epochs and not self._member.view.has_ended:
            handed = self._begin_epoch(policy.next_epoch(max(done, self._member.view.script_epoch)))
            yield first_number + self._epoch, handed
            self._check_epoch(handed)
            done = self._epoch + 1
        if self._member.view.is_finished:
            self.on_resume(False)  # no batch follows; see `Session.resume_training`

    def is_extra_step(self) -> bool:
        """See `SharedLoop`. Also keeps `session.every` from being true twice at an epoch's end."""
        is_extra = super().is_extra_step()
        is_used_up = self._handed is not None and self._handed.is_used_up
        if not is_extra:
            self._has_reported_all = is_used_up
        elif is_used_up and not self._has_reported_all:
            clock = self._policy.clock
            clock.before = clock.done  # its batch was read ahead, and `every` has answered for it
        return is_extra

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Accounts for a step's batches, and returns the loader's cursor to send."""
        if cursor or (tokens != self.tokens and not self._is_read_beside):
            raise UsageError(
                f"session.step: the session has counted {self.tokens} tokens in `data` and "
                "keeps its cursor; leave both out, or pass count_tokens to decodiloco.join"
            )
        self.tokens -= tokens
        # Batches that only complete a step at an epoch's end do not shorten the next epoch.
        left = self._end - self._policy.clock.done
        if 0 < left < self._unreported and not self._policy.divides_steps:
            self._unreported = left
        self._schedules.check_own_rate()
        return super().end_step(tokens, pack(self._batches.cursor))

    # What the handed loader asks.

    @property
    def is_within_step(self) -> bool:
        """Whether the script has taken some, but not all, batches of an optimizer step."""
        if (declared := self._policy.length.accumulation_steps) > 1:
            return bool(self._taken % declared)
        return bool(self._unreported) and not self._is_read_beside

    @property
    def is_divided(self) -> bool:
        return self._member.view.learners > 1

    def batches_left(self) -> int:
        """Returns how many more batches this learner takes in this epoch, by today's estimate."""
        if self._member.view.has_ended:
            return 0
        policy = self._policy
        left = math.ceil((self._end - policy.clock.done) * policy.own_steps - 1e-6)
        declared = policy.length.accumulation_steps
        if policy.divides_steps and declared > 1:  # round up to whole optimizer steps
            left += -(self._taken - self._unreported + left) % declared
        elif policy.divides_steps and not self._is_read_beside:
            left += -left % policy.taken_batches  # whole steps of a loop that accumulates
        return left - self._unreported

    def next_batch(self) -> Any:
        """Returns the next batch, with weights and schedulers ready for training on it."""
        if self._taken:
            self._after_batch()
        if not self._is_read_beside:  # a slow learner may have been promised too many
            self._schedules.pass_epochs(self._policy.epochs_beyond(self._epoch))
        batch = next(self._batches)
        self._before_batch(batch)
        return batch

    def end_epoch(self) -> None:
        """Brings the schedulers up to date after an epoch's last batch."""
        self._after_batch()
        self._schedules.stay_within_total()  # the loop may have read ahead

    def reopen(self) -> None:
        """Copies the loader anew, after the script has assigned one of its attributes."""
        if self._batches.has_own_loader:
            self.open(self._data, self._batches.cursor)

    @property
    def _taken(self) -> int:
        """The batches that the script has taken in this epoch."""
        return 0 if self._handed is None else self._handed.taken

    @property
    def _is_last_epoch(self) -> bool:
        return self._epoch + 1 >= self._policy.length.epochs

    @property
    def _end(self) -> int:
        """The clock's step at which this epoch ends."""
        return self._policy.epoch_start(self._epoch + 1) - self._left_out

    def _begin_epoch(self, epoch: int) -> EpochBatches:
        """Prepares weights and schedulers for an epoch, and returns the loader to hand out."""
        policy = self._policy
        length = policy.length
        self._handed = None
        self.on_resume(True)
        self._epoch = policy.report.epoch = epoch
        self._schedules.begin_epoch(epoch)
        self._forbid_extra_steps()
        # With divided steps an epoch ends by an estimate, and the next one makes up for its error.
        unread = policy.epoch_start(epoch) - self._position
        self._left_out = 0 if policy.divides_steps else max(0, unread)
        whole = min(length.pass_batches, length.steps - epoch * length.pass_batches)
        is_run_of_0_4 = not self._member.view.stripe
        has_own_length = bool(whole) and not is_run_of_0_4
        loader = self._batches.loader
        self._handed = EpochBatches(loader, self, whole or length.steps, has_own_length)
        return self._handed

    def _check_epoch(self, handed: EpochBatches) -> None:
        """Raises UsageError if an epoch had no step, and warns if the loop has read far ahead."""
        if handed.is_used_up and self._extra_steps > self._member.opened.inner_steps + 1:
            warn("prefetching over inner_steps batches raises the loss; prefetch fewer")
        has_trained = handed.taken and (self._policy.steps or handed.is_short)
        if not (has_trained or self._member.view.has_ended):
            raise UsageError(
                "session.epochs: an epoch had no step; train on the batches that it yields, "
                "and call session.step(loss=loss) after each optimizer step"
            )
