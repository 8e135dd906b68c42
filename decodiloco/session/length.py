"""How long a script would train alone, and which part of that work this learner takes.

A `Session` has one of two policies: `OwnLength` leaves epochs, schedule and end to the loop, and
`SharedLength` divides them between the learners. `SharedLoop` hands a plain loop its part.
"""

from __future__ import annotations

import math
import random
import signal
from bdb import BdbQuit
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from itertools import islice
from statistics import fmean, pstdev
from typing import Any, NamedTuple

import numpy as np
import torch

from decodiloco.config.changes import changed_settings
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import Member
from decodiloco.learner.step_hook import with_hooks
from decodiloco.process.launch import Launch
from decodiloco.process.signals import handle_sigterm
from decodiloco.session import warn
from decodiloco.session.data_order import (
    DataSource,
    Deal,
    DealtBatches,
    LoaderPasses,
    ResumableBatches,
    is_mosaic,
    loader_of,
)
from decodiloco.session.schedules import FollowedSchedule, scale_rates
from streams.codec import pack
from streams.errors import AskedWrongly, RunForked

SAMPLED_BATCHES_MIN, SAMPLED_BATCHES_MAX = 16, 256
STANDARD_ERROR = 0.005
ROUND_STEPS = 50
UNREPORTED_BATCHES_MAX = 1024  # more than any gradient accumulation
UNREPORTED_STEPS_MAX = 8  # of every optimizer, before a loop's first `session.step`
# Two steps show how a loop steps its scheduler. Late in a run they must not have the first rate.
OBSERVED_STEPS, OBSERVED_RATE_SHARE, LATE_PROGRESS = 2, 0.01, 0.1
NO_BATCH_TAKEN = (
    "session.step: no batch was taken since the last step; write the loop as `for epoch, loader in "
    "session.epochs()` or `for step in session.steps()`"
)


class ScriptLength(NamedTuple):
    """`batches` is 0 for a script without an end, and `pass_batches` for a stream.

    An epoch of the script is usually a pass over its data. `batch_tokens` is a mean.
    """

    batches: float = 0
    epochs: float = 1
    pass_batches: int = 0
    batch_tokens: float = 0

    @property
    def tokens(self) -> int:
        return round(self.batches * self.batch_tokens)

    def for_steps(self, steps: int, accumulated: int, epoch_batches: int) -> ScriptLength:
        """Of a trainer on this data. The last step of an epoch may have fewer batches."""
        if not epoch_batches:
            return self._replace(batches=steps * accumulated, epochs=1)
        epochs = steps / math.ceil(epoch_batches / accumulated)
        return self._replace(batches=epochs * epoch_batches, epochs=epochs)


class OwnLength:
    """The policy of a loop that keeps its own length, schedule and data: it changes nothing.

    Its methods are all that a `Session` asks of a policy. `SharedLength` describes them.
    """

    scales_rates = False  # whether the optimizers follow a change of `training.lr`
    handles_sigterm = False  # or else the script has a handler, or is left without one

    def __init__(self, member: Member, length: ScriptLength | None = None) -> None:
        self.member, self.length = member, length or ScriptLength()

    @property
    def progress(self) -> float:
        return self.member.view.progress or 0.0

    def next_epoch(self, done: int) -> int:
        return done

    def is_epoch_over(self, epoch: int) -> bool:
        return False

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool, repeats: int
    ) -> ResumableBatches:
        return ResumableBatches(data, self.member.view.slot, cursor, use_state)

    def rate_factor(self) -> float:
        return 1.0

    def stepping(self, leave: LeaveReason | None) -> AbstractContextManager[LeaveReason | None]:
        return nullcontext(leave)

    def leaving(self, reason: LeaveReason) -> AbstractContextManager[Any]:
        return nullcontext()

    def note_hold(self) -> None:
        pass

    def note_error(self, error: BaseException | None) -> None:
        pass


class SharedLength(OwnLength):
    """The policy of a script whose length the learners share. It tells the launcher each stage."""

    def __init__(self, member: Member, length: ScriptLength, optimizers: Sequence[Any]) -> None:
        super().__init__(member, length)
        self.optimizers = optimizers
        self.steps = 0  # of this incarnation
        self.slowed_steps = 0  # its first ones have only OBSERVED_RATE_SHARE of the learning rate
        self.hooks = ExitStack()  # of the optimizers, until the learner leaves
        self._launch = Launch.read()
        self._has_sigterm = False  # the next step leaves
        self._was_extended = False  # a later end has put the run back into an earlier epoch
        self._has_marked_end = False  # the launcher counts ranks, and a session may leave twice
        self._launch.mark("joined")
        if member.view.is_finished:
            self._launch.mark("finished")
            return
        with suppress(AskedWrongly):  # without hooks, a changed rate gets a warning instead
            for optimizer in [with_hooks(each) for each in optimizers]:
                scale_rates(optimizer, self.rate_factor, self.hooks)
            self.scales_rates = member.opened.training.script_lr is not None
        self.handles_sigterm = handle_sigterm(self._on_sigterm)

    @property
    def progress(self) -> float:
        """How much of the run is done, from 0 to 1. Without an end: of the script's length."""
        view = self.member.view
        if view.progress is None and self.length.tokens:
            return min(1.0, view.run_tokens / self.length.tokens)
        return view.progress or 0.0

    def next_epoch(self, done: int) -> int:
        """The script's epoch, from 0, for a learner that has ended `done` epochs itself."""
        was_extended, self._was_extended = self._was_extended, False
        return self._epoch_from(0 if was_extended else done) if self.length.batches else done

    def is_epoch_over(self, epoch: int) -> bool:
        """Also when a later end has put the run back into an earlier one."""
        return self._was_extended or self._epoch_from(epoch) > epoch

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool, repeats: int
    ) -> ResumableBatches:
        """This learner's batches, without end. A function gives each slot its own loader."""
        slot = self.member.view.slot
        if not isinstance(data, Iterable):
            return ResumableBatches(data, slot, cursor, use_state)
        tokens = round(self.length.pass_batches * self.length.batch_tokens) or math.inf
        learners = max(self.member.opened.learners_min, self.member.opened.quorum)

        def run_passes() -> int:
            view = self.member.view
            return int((view.run_tokens + view.skipped_tokens) // tokens)

        return DealtBatches(data, Deal(slot, learners, run_passes, repeats), cursor, use_state)

    def rate_factor(self) -> float:
        """What the script's learning rates are multiplied by during a step."""
        opened, changed = self.member.opened, self.member.view.changed
        factor = OBSERVED_RATE_SHARE if self.steps < self.slowed_steps else 1.0
        if (script_lr := opened.training.script_lr) is None:
            return factor
        run = changed_settings(opened, changed) if changed else opened
        return run.training.lr / script_lr * factor

    @contextmanager
    def stepping(self, leave: LeaveReason | None) -> Iterator[LeaveReason | None]:
        """Put it around the report of a step. Its value is the reason to leave, if any."""
        if not self.steps and (self.member.view.slot or self.member.view.run_tokens):
            # This late, a random split of the data is the same for all.
            reseed(self.member.view.incarnation, self.member.view.clock[0])
        self.steps += 1
        if self.steps == 1:
            self._launch.mark("stepped")
        if self.steps == self.member.opened.inner_steps:
            self._launch.mark("steady")
        epoch = self._epoch_from(0)
        try:
            yield "preempted" if self._has_sigterm else leave
        except RunForked:
            if not self._launch.stage_file:
                raise
            self._launch.mark("steady")  # so the launcher restarts it, however early this came
            raise SystemExit("the host has gone on to a fork; the next start joins it") from None
        self._was_extended |= self._epoch_from(0) < epoch
        if self.member.view.is_finished:
            self._launch.mark("finished")

    def leaving(self, reason: LeaveReason) -> AbstractContextManager[Any]:
        """Put it around the leave. It removes the hooks, also if that fails."""
        if reason == "asked" and not self.member.view.has_ended:
            warn(
                f"the script stops at {self.progress:.0%} of the run, so its model has this "
                "learner's own weights; `decodiloco export` writes the merged ones"
            )
        elif reason == "preempted":
            self._launch.mark("preempted")
        if not self._has_marked_end:
            self._has_marked_end = True
            self._launch.mark("left")
        return self.hooks

    def note_hold(self) -> None:
        """In a short run it waits before its H-th step, perhaps for a learner that has failed."""
        self._launch.mark("steady")

    def note_error(self, error: BaseException | None) -> None:
        """A restart helps neither after a usage error nor when the user has quit the debugger."""
        if isinstance(error, AskedWrongly | BdbQuit):
            self._launch.mark("debugged" if isinstance(error, BdbQuit) else "refused")

    def _epoch_from(self, first: int) -> int:
        reached = int(self.progress * self.length.epochs + 1e-9)
        return min(max(first, reached), math.ceil(self.length.epochs) - 1)

    def _on_sigterm(self, *_: object) -> None:
        if self.member.view.has_ended:
            raise SystemExit(128 + signal.SIGTERM)
        self._has_sigterm = True


class SharedLoop:
    """Hands a plain loop its batches or steps, counts their tokens and moves its schedules.

    `schedules` is None if the script has passed no scheduler.
    """

    def __init__(
        self,
        policy: SharedLength,
        count_tokens: Callable[[Any], int],
        schedules: Sequence[FollowedSchedule] | None,
    ) -> None:
        self.has_data = False
        self.tokens = self._unreported = 0  # tokens and batches since the last step
        self._policy, self._member, self._count_tokens = policy, policy.member, count_tokens
        self._schedules = schedules or ()
        self._unfollowed = policy.optimizers if schedules is None else ()
        # For each optimizer, the batches after which it has stepped, until the first report.
        self._stepped: dict[Any, set[int]] = {}
        with suppress(AskedWrongly):  # without hooks, only UNREPORTED_BATCHES_MAX applies
            self._stepped = {with_hooks(each): set() for each in policy.optimizers}
        hook = torch.compiler.disable(self._on_optimizer_step)  # type: ignore[no-untyped-call]  # torch
        for optimizer in self._stepped:
            policy.hooks.enter_context(optimizer.register_step_post_hook(hook))
        if schedules and policy.progress > LATE_PROGRESS:
            policy.slowed_steps = OBSERVED_STEPS

    def open(self, data: DataSource, cursor: Any) -> None:
        self._batches = self._policy.deal(data, cursor, use_state=False, repeats=1)
        self.has_data = True

    def epochs(self, start: int) -> Iterator[tuple[int, Any]]:
        policy, done = self._policy, 0
        while not self._member.view.has_ended:
            epoch, steps = policy.next_epoch(done), policy.steps
            for schedule in self._schedules:
                schedule.begin_epoch(epoch - done)
            batches = EpochBatches(self._batches.loader, self._epoch_batches(epoch))
            yield start + epoch, batches
            if policy.steps and not batches.is_used_up and epoch + 1 >= policy.length.epochs:
                return  # the script has left its last epoch by `break`
            if policy.steps == steps and not self._member.view.has_ended:
                raise AskedWrongly(
                    "session.epochs: an epoch had no step; train on the batches that it yields, "
                    "and call session.step(loss=loss) after each optimizer step"
                )
            done = epoch + 1

    def steps(self) -> Iterator[int]:
        total, last = int(self._policy.length.batches), -1
        while not self._member.view.has_ended:
            last = next_step(last, int(self._policy.progress * total + 1e-6), total)
            self._before_batch(None)
            yield last
            self._after_batch()

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Checks what the loop reports for a step, and returns the cursor to send."""
        if not self._unreported:
            raise AskedWrongly(NO_BATCH_TAKEN)
        if self.has_data:
            if cursor or tokens != self.tokens:
                raise AskedWrongly(
                    f"session.step: the session has counted {self.tokens} tokens in `data` and "
                    "keeps its cursor; leave both out, or pass count_tokens to decodiloco.join"
                )
            cursor = pack(self._batches.cursor)
        is_first = not self._policy.steps
        if is_first and any("initial_lr" in each.param_groups[0] for each in self._unfollowed):
            warn("the scheduler counts only this learner's steps; pass it to join as `scheduler`")
        self.tokens = self._unreported = 0
        return cursor

    def _epoch_batches(self, epoch: int) -> Iterator[Any]:
        """At least one step's, and never a part of a step's."""
        for batch in self._batches:
            self._before_batch(batch)
            yield batch
            self._after_batch()
            is_over = not self._unreported and self._policy.is_epoch_over(epoch)
            if is_over or self._member.view.has_ended:
                return

    def _before_batch(self, batch: Any) -> None:
        self._unreported += 1
        if self._unreported > UNREPORTED_BATCHES_MAX:
            raise AskedWrongly(
                f"{UNREPORTED_BATCHES_MAX} batches were taken without a step; call "
                "session.step(loss=loss) after each optimizer step"
            )
        self.tokens += self._count_tokens(batch)
        for schedule in self._schedules:
            schedule.follow(self._policy.progress)

    def _after_batch(self) -> None:
        for schedule in self._schedules:
            schedule.observe(self._policy.length.batches, self._policy.progress)

    def _on_optimizer_step(self, optimizer: Any, *_: object) -> None:
        """Names a forgotten `session.step`. Only a warning: a loop may report every tenth step."""
        may_be_skipped = getattr(optimizer, "found_inf", None) is not None  # by a gradient scaler
        if self._policy.steps or may_be_skipped or not self._stepped:
            return
        self._stepped[optimizer].add(self._unreported)
        if min(map(len, self._stepped.values())) == UNREPORTED_STEPS_MAX:
            self._stepped = {}
            warn(
                f"the optimizer has made {UNREPORTED_STEPS_MAX} steps, and the run has heard of "
                "none; call session.step(loss=loss) after each optimizer step"
            )


class EpochBatches:
    """Stands in for the loader. A second pass, as for a training accuracy, is the loader's own."""

    def __init__(self, loader: Any, batches: Iterator[Any]) -> None:
        self._loader, self._batches = loader, batches
        self.is_used_up = False

    def __iter__(self) -> Iterator[Any]:
        if self.is_used_up:
            yield from self._loader
        for batch in self._batches:  # noqa: UP028 (`yield from` would close it at a `break`)
            yield batch
        self.is_used_up = True

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def next_step(last: int, reached: int, total: int) -> int:
    """The number that `steps` yields after `last`, when the run has reached this step."""
    if last < 0 or not -ROUND_STEPS < reached - last < max(2 * ROUND_STEPS, total // 10):
        return min(reached, total - 1)  # a start, a long pause, or a changed end
    reached = max(reached, last + 1)
    roundest = max(range(last + 1, reached + 1), key=_roundness)
    if roundest % ROUND_STEPS == 0:
        return min(max(roundest - 1, last + 1), total - 1)
    return min(reached if roundest % 10 else roundest, total - 1)


def _roundness(step: int) -> tuple[int, bool, int]:
    digits = str(step).rstrip("0")
    return len(str(step)) - len(digits), digits.endswith("5"), step


def reseed(incarnation: int, merges: int) -> None:
    """A script that fixes its seed would draw the same batches on each learner and at each start.

    Each new seed depends on the old state, so ranks that drew alike or differently still do.
    """
    offset = incarnation + 65_537 * merges  # a fork's positions begin anew
    torch.manual_seed(int(torch.randint(2**31, (), device="cpu")) + offset)
    np.random.seed(np.random.randint(2**31) + offset % 2**31)
    random.seed(random.getrandbits(31) + offset)


def size_data(loader: Any) -> ScriptLength:
    """One pass, without reading a batch, and so without its tokens."""
    if isinstance(loader, Iterator):
        raise AskedWrongly(
            f"a {type(loader).__name__} can be read only once; pass the loader that it comes from"
        )
    try:
        batches = len(loader)
    except TypeError:  # a stream
        return ScriptLength()
    if not batches:
        raise AskedWrongly("the training data has no batch")
    return ScriptLength(batches, 1, batches)


def measure_data(data: DataSource, count_tokens: Callable[[Any], int]) -> ScriptLength:
    """One pass on this rank. If batches differ in their padding, its tokens are an estimate."""
    loader = loader_of(data, 0)
    size, passes = size_data(loader), LoaderPasses(loader)
    passes.shuffle(0)
    with torch.random.fork_rng(devices=[]):
        measure = _mean_of_sample if passes.can_choose else _mean_of_first
        tokens = measure(loader, passes, count_tokens)
    if not tokens:
        raise AskedWrongly("the training data has no batch, or no token in its batches")
    return size._replace(batch_tokens=tokens)


def _mean_of_sample(loader: Any, passes: LoaderPasses, count: Callable[[Any], int]) -> float:
    """Counts by sample, since the last batch may be short."""
    batches = list(loader.batch_sampler)
    chosen = random.Random(0).sample(batches, min(len(batches), SAMPLED_BATCHES_MAX))
    means: list[float] = []
    for indices, batch in zip(chosen, passes.choose(chosen), strict=False):
        means.append(0 if batch is None else count(batch) / len(indices))
        error = pstdev(means) / math.sqrt(len(means))
        if len(means) >= SAMPLED_BATCHES_MIN and error <= STANDARD_ERROR * fmean(means):
            break
    sizes = [len(each) for each in chosen[: len(means)]]
    return fmean(means, sizes) * fmean(map(len, batches)) if means else 0.0


def _mean_of_first(loader: Any, passes: LoaderPasses, count: Callable[[Any], int]) -> float:
    """A fixed number of batches, since reading one may be a collective."""
    start = loader.state_dict() if is_mosaic(loader) else None
    first = islice(passes.read(0), 4 * SAMPLED_BATCHES_MIN)
    tokens = [count(batch) for batch in first if batch is not None]
    if start is not None:
        loader.load_state_dict(start)
    return fmean(tokens) if tokens else 0.0


def tokens_in(batch: Any) -> int:
    """The token ids of a batch, with padding, or else its samples. Reads only a shape.

    The input is `input_ids`, or the batch's first item.
    """
    if isinstance(batch, Mapping) and batch:
        return tokens_in(batch.get("input_ids", next(iter(batch.values()))))
    if isinstance(batch, (list, tuple)) and batch:
        return tokens_in(batch[0])
    if isinstance(batch, torch.Tensor) and batch.ndim:
        return batch.numel() if batch.dtype in (torch.int32, torch.int64) else len(batch)
    raise AskedWrongly(
        f"cannot count the tokens of a {type(batch).__name__}; pass count_tokens to the callback "
        "or to `join`"
    )
