"""A learner's view of the merged model: shows it for an evaluation, and reports the result.

Running statistics are not merged. A learner estimates and stores them at each evaluation and at the
end of the run, where all take the first ones on the tape, with the script's registered averages.
Nothing here is worth ending a learner for, so each failure is a warning.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from blake3 import blake3

from decodiloco.config.times import REPORT_SECONDS_MAX, RESEND_SECONDS, faded_seconds
from decodiloco.fragments.part import read_local
from decodiloco.learner.machine.commands import missing_pinned
from decodiloco.learner.machine.local_events import VersionsPinned
from decodiloco.learner.machine.state import MergeProgress
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.formats.tensors import encode_tensors, read_tensors
from decodiloco.store.keys import key_of_buffers
from streams.errors import Failure, PermissionDenied, TransientError
from streams.events import BuffersStored, EvaluationReported, MetricReported, RunClosing

# Time limits for the statistics grow with their size, assuming a slow connection of 8 Mbit/s.
SLOW_ELEMENTS_PER_SECOND = 250_000
DOWNLOAD_SECONDS_MIN = 5.0  # for the merge of a frequent evaluation; then: it uses own weights
OWN_EVALUATIONS_TOLERATED = 3  # fewer come about at the start, or around the end of an epoch
# A script's validation data is unknown here, so all scripts record this digest on the tape.
SCRIPT_DATASET = blake3(b"the held-out data of a script").digest()


class Result(NamedTuple):
    """One number from a script's evaluation. The one that `decides` the best model is a loss."""

    name: str  # empty if the script has given it none
    value: float
    decides: bool
    global_step: int = 0  # the script's, at the evaluation


class MergedView:
    """Shows the merged model in place of the learner's own, and reports on it.

    Call it on the training thread. Its messages are sent in the background, in order.
    """

    def __init__(self, runtime: LearnerRuntime) -> None:
        self._runtime = runtime
        self._core = runtime.core
        # The progress and versions of the merge that is shown.
        self._shown: tuple[MergeProgress, tuple[int, ...]] | None = None
        self.has_stopped_early = False  # then the script has evaluated all that it wants to
        self._messages = 0  # the sequence number of the last one
        elements = sum(tensor.numel() for tensor in self._core.tensors.statistics(True).values())
        # The time limit of one message or transfer.
        self._seconds_max = REPORT_SECONDS_MAX + elements // SLOW_ELEMENTS_PER_SECOND
        self._reported_merge = -1  # the last merge whose loss was reported
        self._named_merges: dict[str, int] = {}  # the same for each other result, by name
        self._statistics_merge = -1  # the last merge whose running statistics were sent
        # The learner's step, and the newest merge, at its last evaluation or its join.
        self._evaluated_step = self._core.state.learner_step
        self._evaluated_merge = self._core.state.clock.step
        self._own_evaluations = 0  # in a row, of its own weights
        self._early_evaluations = 0  # the last ones of those, since the syncer was last silent
        self._has_warned = False
        self._waited_seconds = -math.inf  # when the last wait for a download ended
        self._in_order = asyncio.Lock()  # held while a message is sent
        self._sending: Future[Any] | None = None  # the newest message, which `flush` waits for

    @property
    def shown_merge(self) -> int | None:
        """The number of the merge that is shown; None while the model holds its own weights."""
        return None if self._shown is None else self._shown[0].step

    def show(self) -> None:
        """Puts the parameters of one merge into the model, until `hide`.

        The model keeps its own if no merge has the recent training, or none can be downloaded.
        """
        core = self._core
        self._runtime.waits.begin_evaluation()
        merge = core.pin_merged()
        if self._is_recent(merge[0]) and self._download(merge[0].step):
            core.show_merged()
            self._shown = merge
        core.fold(VersionsPinned(()))
        self._runtime.notify()

    def _is_recent(self, merge: MergeProgress) -> bool:
        """Whether this merge is new enough to be evaluated. Counts the evaluation if it is not.

        Measuring one merge twice would look like a plateau to early stopping or a scheduler. So
        would a better merged model between worse own ones. Hence evaluations return to merged
        weights only when merges come faster than they do.
        """
        state = self._core.state
        if state.work is not None and state.learner_step > self._evaluated_step:
            needed = self._evaluated_merge + 1
            if self._own_evaluations:  # a model with untrained fragments would look like a setback
                needed = max(needed, len(state.fragments)) + 1
            # A run's first round opens before any token, so its merge has hardly a step.
            has_news = merge.tokens and merge.step >= needed
            self._own_evaluations = 0 if has_news else self._own_evaluations + 1
            self._evaluated_step = state.learner_step
            self._evaluated_merge = merge.step
            self._warn_if_too_frequent()
        return not self._own_evaluations

    def _warn_if_too_frequent(self) -> None:
        """Warns once if several evaluations in a row have come before their merge.

        Those without a syncer do not count: no merge arrives then, however rare they are.
        """
        silent_seconds = self._runtime.transport.silent_seconds
        has_syncer = silent_seconds <= faded_seconds(self._core.run.times)
        is_early = bool(self._own_evaluations) and has_syncer
        self._early_evaluations = self._early_evaluations + 1 if is_early else 0
        if self._early_evaluations == OWN_EVALUATIONS_TOLERATED and not self._has_warned:
            self._has_warned = True
            inner_steps = self._core.state.settings.inner_steps
            self._runtime.log.warning(
                "evaluations come faster than merges arrive, so they measure this learner's own "
                "weights and are not recorded; to measure the merged model, evaluate at most "
                f"every {inner_steps} steps, or lower the setting inner_steps"
            )

    def _download(self, merge: int) -> bool:
        """Waits for the versions of this merge, and returns whether they came.

        Within fixed bounds, it waits as long as the learner has trained since the last wait.
        """
        core = self._core
        runtime = self._runtime
        runtime.notify()
        trained_seconds = runtime.host.monotonic() - self._waited_seconds
        # While the store is unreachable, waiting for the versions would only delay training.
        runtime.wait(
            lambda: not missing_pinned(core.state) or runtime.waits.waits_for("store"),
            min(REPORT_SECONDS_MAX, max(DOWNLOAD_SECONDS_MIN, trained_seconds)),
        )
        self._waited_seconds = runtime.host.monotonic()
        if missing := missing_pinned(core.state):
            runtime.log.warning(
                f"merge {merge} could not be downloaded in time; this evaluation is of the "
                "learner's own weights, and is not recorded"
            )
        return not missing

    def ask_to_close(self) -> None:
        """Makes the run's next merges its last."""
        self._send("closing the run", RunClosing(**self._next_message_id(), reason="asked"))

    def report(self, result: Result) -> None:
        """Reports a result of the merge that is shown, with its running statistics."""
        if self._shown is None:
            return
        merge, versions = self._shown
        self._keep_statistics(merge.step)
        if not result.decides:
            self._send_metric(merge, result)
        elif merge.step > self._reported_merge:
            self._send_loss(merge, versions, result)

    def hide(self) -> None:
        """Gives the model its own parameters back."""
        self._runtime.waits.end_evaluation()
        shown = self._shown
        self._shown = None
        if shown is not None:
            # An evaluation without a result has estimated them too. Those of a closing run would
            # bring this learner's averages, which may then be taken as the final ones.
            if not self._core.state.closing:
                self._keep_statistics(shown[0].step)
            self._core.tensors.show_own()
            if shown[0].step == self._reported_merge:
                self._core.apply_after_pause()
                self._runtime.notify()

    def report_final(self, result: Result) -> None:
        """Reports a result of the final model."""
        closed = self._core.state.closed
        assert closed is not None
        merge = MergeProgress(closed.step, closed.tokens)
        if result.decides:
            self._send_loss(merge, closed.versions, result)
        else:
            self._send_metric(merge, result)

    def warn_if_final_is_unevaluated(self) -> None:
        """Warns if the script's last evaluation was of an older merge."""
        closed = self._core.state.closed
        assert closed is not None
        if 0 <= self._reported_merge < closed.step and not self.has_stopped_early:
            self._runtime.log.warning(
                f"the script last evaluated merge {self._reported_merge}, not the final model of "
                f"merge {closed.step}; evaluate, and save, once more after the loop"
            )

    def agree_on_statistics(self, is_oldest: bool) -> None:
        """Gives all learners the same statistics at the end of the run.

        Averages such as an EMA come from the oldest learner, which has seen the most of the run.
        """
        core = self._core

        def is_stored() -> bool:
            return core.state.buffers is not None and core.state.buffers.step == core.state.step

        if not is_oldest and core.tensors.model.state.averages():
            self._runtime.wait(is_stored, self._seconds_max)
        if not is_stored():
            core.tensors.estimate_final_statistics()
        core.tensors.unhook()
        if is_stored() or self._send_statistics(core.state.step):
            if self._runtime.wait(is_stored, self._seconds_max):
                self.load_statistics()
            else:
                self._runtime.log.warning("this learner keeps its own statistics and averages")

    def load_statistics(self) -> None:
        """Loads the newest running statistics on the tape into the model, if there are any."""
        stored = self._core.state.buffers
        tensors = self._core.tensors
        runtime = self._runtime
        if stored is None:
            return
        key = key_of_buffers(self._core.run.name, stored)
        read = partial(self._in_thread, read_tensors, runtime.store, key, stored.manifest)
        reading = runtime.submit(self._call_or_warn("loading the run's running statistics", read))
        if not runtime.host.wait(reading, 2 * self._seconds_max):
            return
        arrays = reading.result()
        if not arrays:
            return
        sizes = {name: tensor.numel() for name, tensor in tensors.statistics(True).items()}
        if all(sizes.get(name) == array.size for name, array in arrays.items()):
            tensors.write_statistics({name: array.tobytes() for name, array in arrays.items()})
        else:
            runtime.log.warning(f"the running statistics of {stored.speaker} do not fit")

    def flush(self, seconds: float) -> None:
        """Waits for the inbox to take all messages, since the syncer may exit after a leave."""
        if self._sending is not None:
            self._runtime.host.wait(self._sending, seconds)

    def _send_loss(self, merge: MergeProgress, versions: tuple[int, ...], result: Result) -> None:
        """Sends a merge's validation loss in the background, or logs why it is not recorded."""
        self._reported_merge = merge.step
        loss = result.value
        what = f"the validation loss of merge {merge.step}"
        if self._core.run.model.files:
            self._runtime.log.info(f"{what} is not recorded: the run has its own validation data")
        elif not math.isfinite(loss):
            self._runtime.log.warning(f"{what} is {loss}, and is not recorded")
        else:
            is_named = rules_of(self._core.state.rules).names_results
            message = EvaluationReported(
                **self._next_message_id(),
                step=merge.step,
                versions=versions,
                tokens=merge.tokens,
                loss=loss,
                dataset_digest=SCRIPT_DATASET,
                name=result.name if is_named else "",
                is_score=is_named and self._core.run.evaluates_reward,
                global_step=result.global_step if is_named else 0,
            )
            self._send(f"reporting {what}", message)

    def _send_metric(self, merge: MergeProgress, result: Result) -> None:
        """Sends a result that does not decide, once for each merge, if the run records such."""
        is_new = merge.step > self._named_merges.get(result.name, -1)
        if not (is_new and rules_of(self._core.state.rules).names_results):
            return
        self._named_merges[result.name] = merge.step
        what = f"`{result.name}` of merge {merge.step}"
        if not math.isfinite(result.value):
            self._runtime.log.warning(f"{what} is {result.value}, and is not recorded")
            return
        message = MetricReported(
            **self._next_message_id(),
            step=merge.step,
            tokens=merge.tokens,
            name=result.name,
            value=result.value,
            global_step=result.global_step,
        )
        self._send(f"reporting {what}", message)

    def _send(self, what: str, message: EvaluationReported | MetricReported | RunClosing) -> None:
        """Sends a message in the background. `what` is for the warning if that fails."""
        send = partial(self._runtime.inbox.send, message)
        self._sending = self._runtime.submit(self._call_or_warn(what, send))

    def _keep_statistics(self, merge: int) -> None:
        """Uploads the running statistics of the merge that is shown, once."""
        if merge > self._statistics_merge:
            self._statistics_merge = merge
            self._send_statistics(merge)

    def _send_statistics(self, merge: int) -> bool:
        """Uploads the running statistics in the background; returns whether there are any."""
        tensors = self._core.tensors
        runtime = self._runtime
        # The first statistics stored for the last merge are final, and that merge may be evaluated
        # before the run is closed. So the averages are included as soon as it is closing.
        live = tensors.statistics(with_averages=self._core.state.closing)
        arrays = {name: read_local(tensor.reshape(-1)) for name, tensor in live.items()}
        if not (arrays and rules_of(self._core.state.rules).keeps_buffers):
            return False
        blob = encode_tensors(arrays, LOSSLESS)
        message = BuffersStored(**self._next_message_id(), step=merge, manifest=blob.manifest)

        async def send() -> None:
            key = key_of_buffers(self._core.run.name, message)
            await self._in_thread(runtime.store.put, key, blob.parts)
            await runtime.inbox.send(message)

        self._sending = runtime.submit(self._call_or_warn("storing the running statistics", send))
        return True

    def _next_message_id(self) -> dict[str, Any]:
        """The fields that identify the next message, so that the syncer admits it once."""
        self._messages += 1
        state = self._core.state
        incarnation = 1 + int.from_bytes(state.nonce[:6])  # random, like that of an evaluator
        # These are the stored names of sender, incarnation and sequence number.
        return {"speaker": state.learner, "life": incarnation, "said": self._messages}

    async def _call_or_warn[T](self, what: str, call: Callable[[], Awaitable[T]]) -> T | None:
        """Makes a call after all earlier ones, with retries; warns and returns None if it fails."""
        why = f"no answer in {self._seconds_max:.0f} s"
        try:
            async with asyncio.timeout(self._seconds_max), self._in_order:
                while True:
                    try:
                        return await call()
                    except PermissionDenied:
                        raise
                    except TransientError as error:
                        why = str(error)
                    await asyncio.sleep(RESEND_SECONDS)
        except (TimeoutError, Failure) as error:
            self._runtime.log.warning(f"gave up {what}: {str(error) or why}")
        return None

    async def _in_thread[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Runs a blocking function in a thread of its own."""
        with self._runtime.host.daemon_executor(1, "decodiloco-buffers") as executor:
            return await asyncio.wrap_future(executor.submit(function, *arguments))
