"""Tells the launcher how far a script has come, and notices the signals that it gets.

It appends a word for each stage to the launcher's stage file. From those words the launcher decides
whether to restart a script that has exited.
"""

from __future__ import annotations

import signal
from bdb import BdbQuit
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import Member
from decodiloco.process.launch import Launch
from decodiloco.process.signals import STOP_SIGNALS, WATCHED_SIGNALS, watching_signals
from decodiloco.session.data.loader_workers import excuse_workers_after
from decodiloco.session.stop_signals import StopSignals
from streams.errors import RunForked, UsageError

# Added to an error of a script's first evaluation that a restart would only repeat.
EVALUATION_NOTE = (
    "decodiloco: in a run, session.evaluate calls this function in evaluation mode and without "
    "gradients. If it works alone, begin it with `model.train()`, or put `@torch.enable_grad()` "
    "above its `def`"
)


class ScriptStages:
    """The stages and signals of one session. Its constructor marks the join."""

    def __init__(self, member: Member, device: torch.device) -> None:
        self.launch = Launch.read()
        self._member = member
        self._signals: list[int] = []  # those that the script's own handlers have got
        self._has_marked_end = False  # the launcher counts ranks, and a session may leave twice
        self.launch.mark("joined", _identity_of(device))
        self.launch.mark_pid()
        self.launch.mark_folder()
        # Under `replay retrain` there is no run to leave, so Ctrl-C need not wait for a step.
        numbers = (signal.SIGTERM,) if self.launch.member else STOP_SIGNALS
        self.stop = StopSignals(member, () if member.view.is_finished else numbers)
        excuse_workers_after(self)

    @property
    def was_signalled(self) -> bool:
        return bool(self.stop.number or self._signals)

    @property
    def was_stopped(self) -> bool:
        """Whether a stop signal has come, to our handler or to one of the script."""
        return any(number in STOP_SIGNALS for number in (self.stop.number, *self._signals))

    def stop_exception(self) -> BaseException:
        return self.stop.exception()

    @contextmanager
    def training(self) -> Iterator[None]:
        """Records the signals that the script's own handlers get within this block.

        Enter it with the loop: a script that stops after a signal does not end the run.
        """
        numbers = [number for number in WATCHED_SIGNALS if not self.stop.is_handling(number)]
        with watching_signals(numbers) as self._signals:
            yield

    @contextmanager
    def following_forks(self) -> Iterator[None]:
        """Under a launcher, turns RunForked into an exit, so that the next start joins the fork."""
        try:
            yield
        except RunForked:
            if not self.launch.stage_file:
                raise
            self.launch.mark("steady")  # so the launcher restarts it, however early this came
            raise SystemExit("the host has moved to a fork; the next start joins it") from None

    def note_step(self, steps: int) -> None:
        """Marks the first step, and the H-th as "steady".

        The exit of a script that is steady no longer counts as a failure to start. One that waits
        for the run is marked so too.
        """
        if steps == 1:
            self.launch.mark("stepped")
        if steps == self._member.opened.inner_steps:
            self.launch.mark("steady")

    def note_leave(self, reason: LeaveReason) -> None:
        """Marks a preemption, and that the learner has left."""
        self.stop.is_leaving = True
        if reason == "preempted":
            self.launch.mark("preempted")
        if not self._has_marked_end:
            self._has_marked_end = True
            self.launch.mark("left")

    def note_error(self, error: BaseException | None) -> None:
        """Marks an exception after which the launcher must not restart the script.

        A restart helps neither after a usage error nor when the user has quit the debugger.
        """
        has_note = EVALUATION_NOTE in getattr(error, "__notes__", ())
        if has_note or isinstance(error, UsageError | BdbQuit):
            self.launch.mark("debugged" if isinstance(error, BdbQuit) else "refused")


def _identity_of(device: torch.device) -> str:
    """Returns a word that is the same in all processes on one GPU; empty if that cannot be told."""
    ask = getattr(getattr(torch, device.type, None), "get_device_properties", None)
    if not ask:
        return ""
    gpu = ask(device)
    if not hasattr(gpu, "uuid") or "MIG" in gpu.name:
        return ""  # the instances of a divided GPU may have its UUID
    return f"{gpu.uuid}/{getattr(gpu, 'pci_bus_id', '')}"  # some of AMD's have no UUID of their own
