"""The `Member` of a script under `replay retrain`: it answers from the journal, not from servers.

The session, its loops and the trainers' callbacks are those of a live run. This ends the process
once its job is done, so the script never gets to save a final model.
"""

from __future__ import annotations

import warnings
from bdb import BdbQuit
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

from decodiloco.errors import BlobMissing
from decodiloco.launch.logs import SHOWN_WARNING
from decodiloco.learner.journal import HOLD_CALL, STEP_CALL, decode_journal, next_call
from decodiloco.learner.machine.state import LeaveReason, OthersTokens
from decodiloco.learner.membership import Ending, HeardProgress, SessionView, StepReport, counts_of
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session.data.loader_passes import has_ranks
from replay.retrain.script_job import JobFolder
from replay.retrain.script_learner import ScriptLearner
from streams.errors import UsageError

DONE_EXIT_CODE = 75  # not 0, so that a shell does not go on to what follows a whole training


class RetrainedMember:
    """Answers a session from an incarnation's journal. It begins with what that had loaded."""

    hang_report = None

    def __init__(self, folder: str, trained: UserModel) -> None:
        """Stands in for a learner's connection to its run, so that a script can be retrained.

        The script's session reads `view` as in a live run. Its values come from the journal, in
        which the learner recorded what it saw at each step. `folder` has the job to do.
        """
        if has_ranks():
            raise UsageError("retraining runs one rank; start the script without torchrun")
        _shorten_own_warnings()
        learner = ScriptLearner(JobFolder(Path(folder)), trained)
        self._learner = learner
        joined = learner.incarnation.joined
        parent = learner.opening.parent
        self._entries = deque(decode_journal(bytes(learner.incarnation.journal)))
        self._entry = self._entries[0]
        # The steps and fragments of the merges that were applied only after an evaluation.
        self._late = {(entry.step, index) for entry in self._entries for index in entry.adopted}
        self._was_quit = False
        self._step = 0
        self._call = STEP_CALL
        self._tokens = joined.tokens_trained
        self.opened = learner.opening.run
        self.rows_max = self._entry.rows_max
        self.view = SessionView(
            **self._entry.view_fields(),
            incarnation=learner.incarnation.incarnation,
            slot=joined.slot,
            cursor=joined.cursor,
            is_finished=False,
            has_ended=False,
            has_left=False,
            skipped_tokens=parent.skipped_tokens if parent else 0,
            script_step=self._entry.script_step,
            script_epoch=self._entry.script_epoch,
            is_restart=bool(joined.learner_step),
            script_counts=counts_of(joined),
            rules=learner.rules,
        )
        self._follow_journal(STEP_CALL)
        with self._reading_store():
            learner.load()

    def step(self, report: StepReport) -> None:
        """Repeats what the learner did after an optimizer step; exits when the job is done.

        At the last step, a checkpoint that does not match gets one more chance: the learner may
        have made it only when it left, so the script may run on to `leave`.
        """
        learner = self._learner
        if learner.is_at_last_step:  # the script trains on instead of leaving
            self._exit()
        self._step += 1
        self._tokens += report.tokens
        self.view = self.view._replace(cursor=report.cursor, last_step=(report.tokens, 0.0))
        if work := report.work:
            self.view = self.view._replace(script_step=work.step, script_epoch=work.epoch)
        learner.tensors.check()
        with self._reading_store():
            learner.end_step(self.view.script_step, lambda index: (self._step, index) in self._late)
        if learner.is_at_last_step and not learner.has_unmatched_checkpoint:
            self._exit()
        # The view moves to what the learner saw after this step, and after any wait that followed.
        self._follow_journal(STEP_CALL)
        self._follow_journal(HOLD_CALL)

    def hold(self, has_signal: bool) -> None:
        raise AssertionError("`step` passes the holds of the journal, so the view is never held")

    def end_training(self, ending: Ending, global_step: int) -> None:
        """Compares the remaining deltas, which are those of idle steps, and ends the process."""
        with self._reading_store():
            while not self._learner.is_at_last_step:
                self._learner.end_step(self.view.script_step, lambda _: False)
        self._exit()

    def show_merged(self) -> None:
        """Shows the merge that the learner has evaluated at this call."""
        has_entry = self._follow_journal(next_call(self._call))
        if has_entry and self._entry.shown_merge is not None:
            with self._reading_store():
                self._learner.show(self._entry.shown_merge)

    def hide_merged(self) -> None:
        """Returns to the learner's own weights, and applies the merges that came meanwhile."""
        self._learner.tensors.show_own()
        if self._follow_journal(next_call(self._call)):
            with self._reading_store():
                self._learner.adopt(self._entry.adopted.__contains__)

    def conclude(self, *_: object) -> None:
        """Does nothing: the tape has the results already."""

    report_result = conclude

    def leave(self, reason: LeaveReason, seconds: float) -> None:
        """Handles the script's leaving its run: reports the outcome of the retraining.

        A learner that leaves makes its checkpoint only now, after more of the script has run. So
        one that did not match right after the step is recomputed first.
        """
        if self._learner.has_unmatched_checkpoint:
            self._learner.capture()
        self._end()

    def fail(self, error: BaseException) -> None:
        self._was_quit = isinstance(error, BdbQuit)
        self.leave("failed", 0.0)

    def _follow_journal(self, call: int) -> bool:
        """Updates `view` to what the learner saw at this call after the current step.

        The calls that a session makes after one step are numbered, and the journal's entries are in
        the order of step and call. Returns whether there is an entry for exactly this call.
        """
        self._call = call
        moment = self._step, call
        while self._entries and self._entries[0].moment <= moment:
            self._entry = self._entries.popleft()
            self._update_view()
        self._update_view()
        return self._entry.moment == moment

    def _update_view(self) -> None:
        entry = self._entry
        heard = HeardProgress(OthersTokens(*entry.others), entry.end_tokens, entry.progress_min)
        tokens, progress = heard.at(self._tokens, self.view.run_tokens)
        self.view = self.view._replace(**entry.view_fields(), run_tokens=tokens, progress=progress)

    @contextmanager
    def _reading_store(self) -> Iterator[None]:
        try:
            yield
        except BlobMissing as error:
            self._exit(missing_blob=str(error))

    def _end(self, missing_blob: str = "") -> None:
        self.view = self.view._replace(has_ended=True)
        self._learner.write_outcome(missing_blob, self._was_quit)

    def _exit(self, missing_blob: str = "") -> NoReturn:
        self._end(missing_blob)
        raise SystemExit(DONE_EXIT_CODE)


def _shorten_own_warnings() -> None:
    """Prints our warnings as the launcher shows them, without Python's place and line of source."""
    usual_format = warnings.formatwarning

    def format_warning(message: Warning | str, *place: Any, **options: Any) -> str:
        text = str(message).removeprefix("decodiloco: ")
        is_own = text != str(message)
        return f"{SHOWN_WARNING}{text}\n" if is_own else usual_format(message, *place, **options)

    warnings.formatwarning = format_warning
