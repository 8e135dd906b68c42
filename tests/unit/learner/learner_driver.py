"""Drives the state machine of learner "a" event by event, in a run of four fragments."""

from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.commands import background_commands
from decodiloco.learner.machine.fold import begin, fold
from decodiloco.learner.machine.outbox import next_message
from decodiloco.learner.machine.state import FetchVersion, SubmitDelta
from streams.events import DeltaOffered, DeltaRefused
from tests.support import builders
from tests.support.syncer_driver import opening_of

NONCE = b"n" * 16
DELTA = builders.manifest("delta", codec="bf16")


def refusal(offer: DeltaOffered, reason: str) -> DeltaRefused:
    names = DeltaRefused.model_fields.keys() - {"reason"}
    return DeltaRefused(**{name: getattr(offer, name) for name in names}, reason=reason)


class LearnerDriver:
    upload_seconds, busy_seconds = 0.5, 0.0  # of each delta

    def __init__(self, **settings):
        self.state = begin(opening_of(4, **settings), "a")
        self.events = []

    def record(self, event) -> int:
        """Folds an event as the next record of the tape, and returns its position."""
        self.events.append(event)
        self.apply(builders.sealed(event, len(self.events) + 1))
        return self.state.position

    def apply(self, event):
        self.state = fold(self.state, event)

    def join(self):
        self.apply(local.ModelLoaded((0, 0, 0, 0), NONCE))
        self.record(builders.joined("a", nonce=NONCE))
        return self

    def step(self, *copied: int):
        self.apply(local.StepTrained(10, 2.0, b"c", 1.0))
        self.apply(local.FragmentsCopied(copied))

    def pending(self, kind) -> list:
        return [command for command in background_commands(self.state) if isinstance(command, kind)]

    def pending_kinds(self) -> list[type]:
        return [type(command) for command in background_commands(self.state)]

    def start_upload(self) -> SubmitDelta:
        """Starts the only pending command, which must be an upload."""
        (command,) = background_commands(self.state)
        self.apply(local.DeltaUploadStarted(command.round, command.copy))
        return command

    def upload(self, round_, copy):
        self.apply(local.DeltaUploadStarted(round_, copy))
        self.apply(local.DeltaUploaded(round_, copy, DELTA, self.upload_seconds, self.busy_seconds))

    def send(self, kind):
        message = next_message(self.state)
        assert isinstance(message, kind)
        self.apply(local.MessageSent(message))
        return message

    def answer(self) -> DeltaOffered:
        """Uploads and sends the first pending offer."""
        command = self.pending(SubmitDelta)[0]
        self.upload(command.round, command.copy)
        return self.send(DeltaOffered)

    def offer(self, round_) -> DeltaOffered:
        """Opens a round, trains a step, and answers the round."""
        self.open(round_)
        self.step((round_ - 1) % 4)
        return self.answer()

    def fetch(self):
        for command in self.pending(FetchVersion):
            self.apply(local.FetchStarted(command.fragment, command.version))
            self.apply(local.FetchCompleted(command.fragment, command.version, 0.25))

    def adopt(self, version):
        """Fetches and adopts a version of fragment 0."""
        self.fetch()
        self.apply(local.VersionsApplied(((0, version),)))

    def refuse(self, offer, reason):
        self.record(refusal(offer, reason))

    def open(self, round_):
        self.record(builders.round_opened(*self._round_fields(round_), tokens=77))

    def close_window(self, round_, *positions, **fields):
        self.record(builders.window_closed(*self._round_fields(round_), positions, **fields))

    def merge(self, round_, *positions, **fields):
        step = self.state.step + 1
        self.record(builders.merged(*self._round_fields(round_), positions, step=step, **fields))

    def finish_round(self, round_, *positions):
        self.close_window(round_, *positions)
        self.merge(round_, *positions)

    def close(self):
        versions = tuple(fragment.newest for fragment in self.state.fragments)
        self.record(builders.closing())
        self.record(builders.closed(step=self.state.step, versions=versions))

    def _round_fields(self, round_):
        fragment = (round_ - 1) % 4
        return round_, fragment, self.state.fragments[fragment].newest + 1
