"""How the launcher shows a run: one screen on a terminal, plain lines elsewhere.

A script needs the terminal for its own output, so its run always gets lines, in the words of
`narration`. Every state is shown as text, never by colour alone.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TextIO, cast

from rich.console import Console
from rich.live import Live

from decodiloco.config.times import SCRIPT_BAR_SECONDS
from decodiloco.launch.bar_area import BarArea
from decodiloco.launch.narration import event_text, status_line, warning_text
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.status_screen import (
    FIXED_ROWS,
    progress_line,
    render_screen,
    unshown_problems,
)
from decodiloco.monitor.status.report import StatusReport
from decodiloco.process.logs import get_logger
from decodiloco.retention.budget import StoreBudget
from streams.events import EvaluationReported, Event, LearnerJoined

PROGRESS_LOG_SECONDS = 4.0  # for the next progress line without a terminal; then: a line
PROBLEM_REPEAT_SECONDS = 60.0  # for a problem to end; then: its warning is printed again
EVENTS_SHOWN_MIN = 3
EVENTS_SHOWN_MAX = 12


class PipeSafeConsole(Console):
    """A console that goes quiet when its reader is gone, where rich would end the process."""

    def on_broken_pipe(self) -> None:
        self.quiet = True


class Display:
    """Shows a run while it runs; a closed terminal or pipe never ends the run."""

    def __init__(
        self, stream: TextIO, clock: Callable[[], float], is_for_script: bool = False
    ) -> None:
        self._is_for_script = is_for_script
        self._line_seconds = SCRIPT_BAR_SECONDS if is_for_script else PROGRESS_LOG_SECONDS
        self.is_prompting = False  # the script waits for input, so no progress line interrupts
        self.page_url = ""
        self.bars = BarArea(stream)  # a script's own, below the lines
        file = cast("TextIO", self.bars) if is_for_script else stream
        self._console = PipeSafeConsole(file=file, highlight=False)
        self._clock = clock
        self._began_seconds = clock()
        self._events: deque[str] = deque(maxlen=EVENTS_SHOWN_MAX)
        self._live: Live | None = None
        self._printed_seconds = self._began_seconds
        self._warned_seconds: dict[str, float] = {}  # by the kind of each current problem

    def note(self, text: str) -> None:
        """Show an event, with the seconds since the start."""
        line = f"{self._clock() - self._began_seconds:6.1f} s  {text}"
        if self._live is None:
            self.print(line)
        else:
            self._events.append(line)

    def detail(self, text: str, for_author: str = "") -> None:
        """Logs and shows a detail of the protocol. A script's author sees only `for_author`."""
        get_logger("up").info(text)
        shown = for_author if self._is_for_script else text
        if shown:
            self.note(shown)

    def event(self, event: Event, text: str, progress: RunProgress) -> None:
        """Shows an event of the tape as a line, and warns if a new learner overfills the store.

        `text` describes the event for the log. A script's author is shown a simpler wording.
        """
        # The scripts of this command (`progress.own`) print their validations themselves.
        is_own_validation = isinstance(event, EvaluationReported) and event.speaker in progress.own
        is_reward = progress.state.config.evaluates_reward
        is_join = isinstance(event, LearnerJoined)
        run_step = progress.report(self._clock())["global_step"] if is_join else None
        for_author = event_text(event, is_reward, run_step or 0)
        self.detail(text, "" if is_own_validation else for_author)
        # Each new learner adds its checkpoints to what the store must hold.
        if isinstance(event, LearnerJoined) and not event.learner_step:
            state = progress.state
            budget = StoreBudget.of(state.config, state.layout, len(state.learners), state.rules)
            if overrun := budget.overrun():
                self.note(f"WARNING: {overrun}")

    @contextmanager
    def showing(self) -> Iterator[None]:
        """While the block runs, shows the live status screen if the output is a terminal.

        A user's script needs the terminal itself, so it gets no screen. Afterwards the screen is
        erased, and its last events are printed as lines.
        """
        is_terminal = self._console.is_terminal and not self._console.is_dumb_terminal
        if is_terminal and not self._is_for_script:
            self._live = Live(console=self._console, auto_refresh=False, transient=True)
            with suppress(OSError):
                self._live.start()
        try:
            yield
        finally:
            if self._live is not None:
                with suppress(OSError):
                    self._live.stop()
                self._live = None
                for event in self._events:
                    self.print(event)
                self._events.clear()

    def tick(self, progress: RunProgress) -> None:
        """Redraw the screen; without a terminal, print a progress line every few seconds."""
        now = self._clock()
        if self._live is not None:
            report = progress.report(now)
            rows_left = self._console.height - FIXED_ROWS - len(report["learners"])
            events = list(self._events)[-max(EVENTS_SHOWN_MIN, rows_left) :]
            with suppress(OSError):
                self._live.update(render_screen(report, events, self.page_url), refresh=True)
        elif self.take_progress_turn():
            report = progress.report(now)
            if self._is_for_script:
                self.note(status_line(report, progress.state.config.evaluates_reward))
            else:
                self.note(progress_line(report))
            self._warn_of_problems(report, now)

    def take_progress_turn(self) -> bool:
        """Whether a progress line is due. If so, the caller prints one."""
        now = self._clock()
        if now - self._printed_seconds < self._line_seconds or self.is_prompting:
            return False
        self._printed_seconds = now
        return True

    def _warn_of_problems(self, report: StatusReport, now: float) -> None:
        """Gives each problem a line when it appears, and now and then while it lasts."""
        warned = self._warned_seconds
        self._warned_seconds = {}
        for problem in unshown_problems(report):
            kind = problem["kind"]
            has_no_learner = kind == "no_quorum" and report["quorum"] == 1
            if self._is_for_script and has_no_learner:
                continue  # the progress line says why no learner is there
            if kind not in warned or now - warned[kind] >= PROBLEM_REPEAT_SECONDS:
                self.note(warning_text(problem))
                warned[kind] = now
            self._warned_seconds[kind] = warned[kind]

    def print(self, line: str, is_prompt: bool = False) -> None:
        """Prints a line as it is. On a terminal, the cursor stays behind a prompt."""
        self.is_prompting = is_prompt
        end = "" if is_prompt and self._console.is_terminal else "\n"
        with suppress(OSError):
            self._console.print(line, soft_wrap=True, markup=False, emoji=False, end=end)
