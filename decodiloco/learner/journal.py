"""Records in a journal all that timing has decided for a script, for `replay retrain`.

A session computes its steps, rows, samples and learning rate factors from what its `Member` shows
of the run. That changes about twice a round, so the journal has these changes and not the steps.

It is a stream of msgpack arrays, one for each `Entry`: the index and the new value of each field
that has changed, with whole numbers as differences. Deltas and checkpoints carry it in pieces.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgpack
import msgspec

from decodiloco.config.changes import Values
from decodiloco.learner.machine.local_events import JournalExtended
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import Ending, Membership, RunProgress, SessionView, StepReport
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.process.launch import Launch
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.opening import Opening
from streams.errors import Unreadable

# The calls after one optimizer step. Each `show_merged` and `hide_merged` has the next number.
STEP_CALL, HOLD_CALL = 0, 1


class Entry(NamedTuple):
    """What a learner knew after one call of its `Member`. The order of the fields is stored."""

    step: int = 0  # of this incarnation; 0 is its join
    call: int = STEP_CALL
    # As in `SessionView`.
    clock: tuple[int, int, bool] = (0, 0, False)  # `_offset` takes differences of plain tuples only
    changed: Values = ()
    leave_reason: LeaveReason | None = None
    end_tokens: int | None = None
    merges_left: int | None = None
    stripe: tuple[float, float] | None = None
    learners: int = 1
    inner_steps: int = 1
    steps_per_second: int = 0
    # With the learner's own tokens, these give the run's tokens and progress at each step.
    others: tuple[int, tuple[int, int], tuple[int, int]] = (0, (0, 0), (0, 0))
    progress_min: float | None = None  # by merges, or 1 once the run is closing
    # Of this call only.
    shown_merge: int | None = None
    adopted: tuple[int, ...] = ()  # fragments that were written after an evaluation
    # As at the join.
    script_step: int = 0
    script_epoch: int = 0
    rows_max: int | None = None
    role: str = ""

    @property
    def moment(self) -> tuple[int, int]:
        """Orders the entries: by step, and then by the call after that step."""
        return self.step, self.call

    def view_fields(self) -> dict[str, Any]:
        """The fields that `SessionView` has too, by name."""
        fields = {name: getattr(self, name) for name in _VIEW_FIELDS}
        return fields | {"clock": RunProgress(*self.clock)}


_VIEW_FIELDS = Entry._fields[Entry._fields.index("clock") : Entry._fields.index("others")]


class JournaledMembership(Membership):
    """A `Membership` whose view changes only in its calls, and whose journal has each change."""

    def __init__(
        self, runtime: LearnerRuntime, open_tensors: Callable[[Opening], LearnerTensors]
    ) -> None:
        super().__init__(runtime, open_tensors)
        view = super().view
        self._view = view  # as of the last call
        # False under older rules, and after the script's last step.
        self._is_writing = rules_of(self._core.state.rules).keeps_journals
        self._written = Entry()  # the journal's last entry
        # The entry as of the last call, whether or not it was written.
        self._entry = Entry(
            script_step=view.script_step,
            script_epoch=view.script_epoch,
            rows_max=runtime.here.batch_size_max,
            role=Launch.read().role,
        )
        self._note(0, STEP_CALL)

    @property
    def view(self) -> SessionView:
        """The view as of the last call, which the journal can reproduce."""
        return self._view if self._is_writing and not self._ended else super().view

    def step(self, report: StepReport) -> None:
        super().step(report)
        self._note(self._entry.step + 1, STEP_CALL)

    def hold(self, has_signal: bool) -> None:
        super().hold(has_signal)
        self._note(self._entry.step, HOLD_CALL)

    def end_training(self, ending: Ending, global_step: int) -> None:
        """Makes the learner idle, and ends the journal."""
        super().end_training(ending, global_step)
        # The script may have changed the weights since its last report, as with batches that it
        # had read ahead. An idle step keeps those out of the deltas of the last reported step.
        if self._is_writing and self._idle is not None and not self._core.state.closed:
            self._idle.step()
        self._is_writing = False  # what the script does from here on is in no delta

    def show_merged(self) -> None:
        super().show_merged()
        self._note(self._entry.step, next_call(self._entry.call), self._merged.shown_merge)

    def hide_merged(self) -> None:
        """Restores the own weights, and notes which fragments then got merged weights."""
        before = self._core.state.versions
        super().hide_merged()
        after = self._core.state.versions
        adopted = tuple(index for index, version in enumerate(after) if version != before[index])
        self._note(self._entry.step, next_call(self._entry.call), adopted=adopted)

    def _note(
        self, step: int, call: int, shown_merge: int | None = None, adopted: tuple[int, ...] = ()
    ) -> None:
        """Updates the entry from the live view, and appends it to the journal if it has news."""
        if not self._is_writing:
            return
        view = self._view = super().view
        unchanged = self._written._replace(step=step, call=call, shown_merge=None, adopted=())
        fields = {name: getattr(view, name) for name in _VIEW_FIELDS}
        fields["clock"] = tuple(view.clock)
        self._entry = self._entry._replace(
            **fields,
            step=step,
            call=call,
            others=(self._heard.others.reported, self._heard.others.gains, self._heard.others.own),
            progress_min=self._heard.progress_min,
            shown_merge=shown_merge,
            adopted=adopted,
        )
        if self._entry != unchanged:
            self._core.fold(JournalExtended(encode_entry(self._written, self._entry)))
            self._written = self._entry


def next_call(call: int) -> int:
    """The number of a `show_merged` or `hide_merged`, whether or not a hold has come before."""
    return max(call, HOLD_CALL) + 1


def encode_entry(before: Entry, entry: Entry) -> bytes:
    """The bytes that lead from the entry `before` to this one."""
    changes: list[Any] = []
    for index, (old, new) in enumerate(zip(before, entry, strict=True)):
        if new != old:
            changes += [index, _offset(new, old, -1)]
    return bytes(msgpack.packb(changes))


def decode_journal(journal: bytes) -> Iterator[Entry]:
    """Yields the entries of a journal. Raises Unreadable.

    It ignores an incomplete last entry, as a kill leaves it.
    """
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=max(len(journal), 2**16))
    unpacker.feed(journal)
    entry = Entry()
    try:
        for changes in unpacker:
            values = [*entry]
            for index, change in zip(changes[::2], changes[1::2], strict=True):
                values[index] = _offset(change, values[index], 1)
            entry = msgspec.convert(values, Entry)
            yield entry
    except (ValueError, TypeError, LookupError, msgspec.ValidationError) as error:
        raise Unreadable(f"a damaged journal after step {entry.step}: {error}"[:180]) from None


def _offset(value: Any, base: Any, sign: int) -> Any:
    """Adds or subtracts `base` wherever both have a whole number."""
    if type(value) is int and type(base) is int:
        return value + sign * base
    if type(value) is tuple and type(base) is tuple and len(value) == len(base):
        return tuple(_offset(item, old, sign) for item, old in zip(value, base, strict=True))
    return value
