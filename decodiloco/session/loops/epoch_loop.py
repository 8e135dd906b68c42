"""Implements `session.epochs()`: hands out this learner's epochs, and their batches.

For each epoch the script gets a loader (`EpochBatches`), which asks this loop for batches until the
position reaches the epoch's end.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from decodiloco.errors import warn
from decodiloco.session.data.data_order import DataCursor, DataSource, ResumableBatches
from decodiloco.session.data.loader_passes import rank_seed
from decodiloco.session.data.randomness import seed_alike
from decodiloco.session.loops.handed_loader import EpochBatches
from decodiloco.session.loops.loop import SharedLoop
from decodiloco.session.machine import events
from streams.codec import pack
from streams.errors import UsageError


class EpochLoop(SharedLoop):
    """The loop of a script with `data`, and the `EpochSource` of its loaders. Call `open` first."""

    has_data = True
    _data: DataSource
    _batches: ResumableBatches  # this learner's batches, without end
    _handed: EpochBatches | None = None  # the loader of the current epoch
    # For an epoch that starts over: the cursor at its start, and the tokens that awaited a step.
    _epoch_cursor: Any
    _epoch_tokens: int

    def open(self, data: DataSource, cursor: Any) -> None:
        """Starts to read this learner's shard of `data` at `cursor`."""
        self._data = data
        self._rank_seed = rank_seed()
        self._epoch_cursor = cursor
        self._read_from(cursor)

    @property
    def is_over(self) -> bool:
        """Whether the count is at its end, or the script has had all batches of its last epoch."""
        has_all = self._handed is not None and self._handed.has_all
        return super().is_over or (self.position.is_last_epoch and has_all)

    @property
    def has_batch(self) -> bool:
        """Whether a batch awaits its step. Those left over after the last epoch never get one."""
        handed = self._handed
        if handed is None or not self.position.is_last_epoch:
            return super().has_batch
        is_left_over = handed.is_used_up or (handed.is_left and self._policy.is_as_script)
        return super().has_batch and not is_left_over

    def epochs(self, start: int) -> Iterator[tuple[int, Any]]:
        """Yields the number and the loader of each epoch that the run has not finished yet."""
        resumed = self._policy.length.resumed_epochs
        if start < resumed:
            warn(f"this script has {resumed} epochs fewer than the run; the run's length is used")
        first_number = max(0, start - resumed)
        while self.position.has_epochs_left and not self._member.view.has_ended:
            handed = self._begin_epoch()
            yield first_number + self.position.epoch, handed
            self._check_epoch(handed)
            self._policy.tracker.send(events.EpochEnded(is_cut=not handed.has_all))
        if self._member.view.is_finished:
            self.on_resume(False)  # no batch follows; see `Session.resume_training`

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Accounts for a step's batches, and returns the loader's cursor to send."""
        if cursor or (tokens != self.tokens and not self._is_read_in_background):
            raise UsageError(
                f"session.step: the session has counted {self.tokens} tokens in `data` and "
                "keeps its cursor; leave both out, or pass count_tokens to decodiloco.join"
            )
        self.tokens -= tokens
        if self._policy.is_as_script and self.is_over:
            self._policy.tracker.send(events.LastBatchTaken())
        self._schedules.check_own_rate()
        return super().end_step(tokens, pack(self._batches.cursor))

    # What the handed loader asks.

    @property
    def is_within_step(self) -> bool:
        return self.position.is_within_step(self._is_read_in_background)

    @property
    def is_divided(self) -> bool:
        return self._member.view.learners > 1

    def batches_left(self) -> int:
        if self._member.view.has_ended:
            return 0
        return self.position.batches_left(self._is_read_in_background)

    def begin_iteration(self) -> bool:
        """Takes back the batches that the script has only looked at, as by `next(iter(loader))`."""
        policy = self._policy
        if self.position.epoch_steps or not policy.is_as_script:
            return False
        policy.seed_apart(also_first=True)
        if not self.position.epoch_batches:
            return False
        self._schedules.forget(self.position.epoch_batches)
        position = policy.tracker.send(events.EpochRestarted())
        del policy.taken_rows[position.pending :]
        self.tokens = self._epoch_tokens
        if self._batches.has_own_loader:  # a stream would have to be read again up to there
            self._read_from(self._epoch_cursor)
        return True

    def next_batch(self) -> Any:
        """Returns the next batch, with weights and schedulers ready for training on it."""
        if self.position.epoch_batches:
            self._after_batch()
        if not self._is_read_in_background:
            self._schedules.pass_epochs()
        batch = next(self._batches)
        self._before_batch(batch)
        return batch

    def end_epoch(self) -> None:
        """Brings the schedulers up to date after an epoch's last batch."""
        self._policy.tracker.send(events.LoaderEnded())
        self._after_batch()
        if self._policy.is_as_script and not self._is_read_in_background:
            self._schedules.end_epoch()
        self._schedules.stay_within_total()  # the loop may have read ahead

    def reopen(self) -> None:
        """Copies the loader anew, after the script has assigned one of its attributes."""
        if self._batches.has_own_loader:
            self._read_from(self._batches.cursor)

    def _read_from(self, cursor: Any) -> None:
        self._batches = self._policy.deal(self._data, cursor, use_state=False, repeats=1)

    def _begin_epoch(self) -> EpochBatches:
        """Prepares weights, schedulers and generators for an epoch, and returns its loader."""
        policy = self._policy
        self._handed = None
        self.on_resume(True)
        is_cut = self.position.is_cut
        position = policy.tracker.send(events.EpochBegun())
        if is_cut and policy.is_as_script:
            self._leave_pass()
        if position.trained or position.pending:
            self._epoch_cursor = self._batches.cursor
        self._epoch_tokens = self.tokens
        self._schedules.begin_epoch()
        self._forbid_extra_steps()
        if policy.is_as_script:  # the script may shuffle or resample its data now
            seed_alike(hash((self._member.opened.script.seed, position.epoch, self._rank_seed)))
        is_run_of_0_4 = not self._member.view.stripe
        has_own_length = bool(position.epoch_length) and not is_run_of_0_4
        whole = position.epoch_length or policy.length.steps
        self._handed = EpochBatches(self._batches.loader, self, whole, has_own_length)
        return self._handed

    def _leave_pass(self) -> None:
        """Drops the rest of a pass that the script has cut short, unless it is of an own shard."""
        position = self.position
        passes = round(position.in_passes(position.epoch_start(position.epoch)))
        if passes > self._batches.passes and isinstance(self._data, Iterable):
            self._read_from(DataCursor(*self._batches.cursor).start_of(passes))

    def _check_epoch(self, handed: EpochBatches) -> None:
        """Raises UsageError if an epoch had no step, and warns if it is not the script's."""
        batches = self._batches
        if self.position.epoch_length and batches.pass_length not in (0, len(batches.loader)):
            warn(
                f"a pass over the loader has {batches.pass_length} batches, but its `len` is "
                f"{len(batches.loader)}, and an epoch of the run goes by that; correct the length, "
                "or pass `steps` to join"
            )
        if handed.is_used_up and self._extra_steps > self._member.opened.inner_steps + 1:
            warn("prefetching over inner_steps batches raises the loss; prefetch fewer")
        has_trained = handed.taken and (self._policy.steps or handed.is_resized)
        if not (has_trained or self._member.view.has_ended):
            raise UsageError(
                "session.epochs: an epoch had no step; train on the batches that it yields, "
                "and call session.step(loss=loss) after each optimizer step"
            )
