"""A learner's process in the world: one life, from its start to its last word.

What decides is the production machine of `decodiloco.learner`; here is the shell that a live one
has in its session and transport, and a small model that it really trains.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from decodiloco.config.times import RESEND_SECONDS
from decodiloco.errors import Disagreement, LifeEnded, Orphaned, Quarantined
from decodiloco.fragments.schedule import pace_steps, rounds_ahead
from decodiloco.learner import machine
from decodiloco.learner.commands import boundary_commands, copies_in_use
from decodiloco.learner.error_feedback import CodedResidual, ResidualStore, residuals_from_arrays
from decodiloco.learner.local_events import (
    CheckpointCaptured,
    FragmentsCopied,
    LeaveRequested,
    LocalEvent,
    MessageSent,
    ModelLoaded,
    ResidualsRestored,
    StepTrained,
    VersionsAdopted,
)
from decodiloco.learner.outbox import join_message, next_message
from decodiloco.learner.state import (
    AdoptVersions,
    CopyFragments,
    LearnerState,
    Leave,
    Leaving,
    StoreCheckpoint,
)
from decodiloco.store.keys import checkpoint_key, global_key
from decodiloco.store.tensors import read_raw
from replay.world.case import LearnerConfig
from replay.world.learner_jobs import LearnerJobs
from replay.world.model import Arrays, ToyModel
from replay.world.network import Delivery, Service
from replay.world.process import Process
from streams.codec import encode_event
from streams.envelope import Envelope
from streams.errors import Failure
from streams.event_parts import Moments
from streams.events import LearnerMessage, RoundOpened, learner_of, sender_of
from streams.heartbeats import Heartbeat

if TYPE_CHECKING:
    from replay.world.world import World

T = TypeVar("T")

RETRY_SECONDS = 1.0


class LearnerProcess(Process):
    """One life of one learner."""

    def __init__(self, world: World, case: LearnerConfig, number: int) -> None:
        super().__init__(world.scheduler, case.id, world.process_ended)
        self.world, self.config = world, case
        self.run_config = world.config.opening.run
        self.state: LearnerState = machine.begin(world.config.opening, case.id)
        self.model = ToyModel(
            world.config.opening.layout, (world.config.seed, _ordinal(case.id), number)
        )
        self.residuals = ResidualStore()
        self.fragment_copies: dict[int, tuple[Arrays, Arrays]] = {}
        self.fetched: dict[int, tuple[int, Arrays]] = {}
        self.is_finished = False
        self._number = number
        self._jobs = LearnerJobs(self)
        self._heard_at = self._round_heard_at = world.scheduler.now
        self._stepped_at = world.scheduler.now
        self._catch_up_position: int | None = None

    def start(self) -> None:
        """Follows the tape to its end as it is now, loads the run, and joins."""
        Delivery(self.world.network, self, self.world.tape.log, 0, self._fold, self._is_for_us)
        self.world.heartbeats.listen(self, self._hear, "syncer")
        self._send_heartbeat()
        self._ask("read", self._last_for_us, self._catch_up)

    def apply_local(self, happening: LocalEvent) -> None:
        """Something happened off the tape."""
        self.state = machine.fold(self.state, happening)

    def start_jobs(self) -> None:
        """Begins what may be done beside training, and says what is to be said."""
        self._jobs.begin()
        self._send_next()

    def leave(self) -> None:
        """Asked to stop, as before a machine is taken away."""
        if self.state.is_active:
            self.apply_local(LeaveRequested(Leaving("preempted")))
            self._send_next()

    def ask_store(
        self, kind: str, do: Callable[[], T], answered: Callable[[T | Failure], None]
    ) -> None:
        """One call to the store."""
        self.world.network.call(self, "store", kind, do, answered)

    # Coming into the run.

    def _is_for_us(self, envelope: Envelope) -> bool:
        return learner_of(envelope.event) in (None, self.config.id)

    def _last_for_us(self) -> int:
        for envelope in reversed(self.world.tape.records):
            if self._is_for_us(envelope):
                return envelope.position
        return 0

    def _ask(
        self, kind: str, do: Callable[[], T], then: Callable[[T], None], service: Service = "nats"
    ) -> None:
        """Asks until there is an answer."""

        def answered(result: T | Failure) -> None:
            if isinstance(result, Failure):
                self.call_later(RETRY_SECONDS, lambda: self._ask(kind, do, then, service))
            else:
                then(result)

        self.world.network.call(self, service, kind, do, answered)

    def _catch_up(self, position: int) -> None:
        self._catch_up_position = position
        self._caught_up()

    def _caught_up(self) -> None:
        if self._catch_up_position is not None and self.state.position >= self._catch_up_position:
            self._catch_up_position = None
            self._load(self._restore)

    def _load(self, then: Callable[[], None]) -> None:
        """Fetches the newest version of each fragment, and writes them into the model."""
        wanted = [(fragment.newest, fragment.manifest) for fragment in self.state.fragments]

        def read() -> list[Arrays]:
            return [
                self.world.store.tensors(
                    global_key(self.world.run, index, version, manifest), manifest
                )
                for index, (version, manifest) in enumerate(wanted)
            ]

        def load(merged: list[Arrays]) -> None:
            for index, arrays in enumerate(merged):
                self.model.load(index, arrays)
            nonce = f"{self.config.id} {self._number} {self.state.position}".encode()
            self.apply_local(
                ModelLoaded(tuple(version for version, _ in wanted), nonce.rjust(16)[-16:])
            )
            then()

        self._ask("get", read, load, "store")

    def _restore(self) -> None:
        """Takes the residuals out of the checkpoint that the last life left, and joins."""
        stored = self.state.checkpoints.get(self.config.id)
        if stored is None or not self.run_config.codecs.feeds_back or self.state.closed is not None:
            self._join()
            return
        key = checkpoint_key(self.world.run, self.config.id, stored.learner_step, stored.manifest)

        def read() -> dict[int, CodedResidual]:
            arrays = read_raw(self.world.store, key, stored.manifest)
            wanted = [one for one in self.state.residuals if one.position in stored.residuals]
            opening = self.world.config.opening
            return residuals_from_arrays(arrays, wanted, opening.layout, opening.run.codecs.delta)

        def restore(found: dict[int, CodedResidual]) -> None:
            for one in self.state.residuals:
                if one.position in found:
                    self.world.count_branch("a life goes on with residuals")
                    self.residuals.put(one.fragment, one.learner_step, found[one.position])
            self.apply_local(ResidualsRestored(tuple(found)))
            self._join()

        self._ask("get", read, restore, "store")

    def _join(self) -> None:
        """Says that this life begins, until the tape has it, or the run is closed."""
        if self.state.incarnation:
            return
        if self.state.closed is not None:
            self._load(self._end_at_closed_run)
            return
        self.world.reach_point(self, "join composed")
        moments = Moments(source="zero", age_steps=0)
        self._send(join_message(self.state, self.config.region, "world", moments))
        self.call_later(RESEND_SECONDS, self._join)

    def _end_at_closed_run(self) -> None:
        self._check_digest(self.model.digest())
        self._finish()

    # What the tape says.

    def _fold(self, envelope: Envelope) -> None:
        joined, in_flight = self.state.incarnation, self.state.in_flight
        self._heard_at = self.scheduler.now
        if isinstance(envelope.event, RoundOpened):
            self._round_heard_at = self.scheduler.now
        self.state = machine.fold(self.state, envelope)
        if self._catch_up_position is not None:
            self._caught_up()
        if self.state.incarnation and not joined:
            self._stepped_at = self.scheduler.now
            self.world.reach_point(self, "joined")
            self.work_for(self.config.step_seconds * self.world.random.random(), self._boundary)
        if self.state.left:
            self._finish()
            return
        if in_flight is not None and self.state.in_flight is None:
            self.world.reach_point(self, f"{in_flight.kind} folded")
        self.start_jobs()

    def _hear(self, beat: Heartbeat) -> None:
        self._heard_at = self.scheduler.now

    def _send_heartbeat(self) -> None:
        """A heartbeat once joined; and the watch over the run's own silence."""
        silent_seconds = self.scheduler.now - self._heard_at
        if silent_seconds > self.run_config.times.orphan_seconds_max:
            self.world.count_branch("a learner is orphaned")
            raise Orphaned(f"nothing was heard for {silent_seconds:.0f} s")
        state = self.state
        if state.incarnation and not state.left:
            values: dict[str, int | float | str] = {
                "incarnation": state.incarnation,
                "learner_step": state.learner_step,
            }
            self.world.heartbeats.send(self, Heartbeat("learner", self.config.id, values))
        self.call_later(self.run_config.times.heartbeat_seconds, self._send_heartbeat)

    # Training.

    def _boundary(self) -> None:
        """One inner step was trained: what is owed between two steps is done."""
        if self.state.quarantined_for:
            raise Quarantined(f"learner {self.config.id}: {self.state.quarantined_for}")
        if self.state.ended_by:
            raise LifeEnded(f"a newer life of learner {self.config.id} joined")
        if not self.state.is_active:
            return
        now = self.scheduler.now
        loss = self.model.step()
        cursor = str(self.state.learner_step + 1).encode()
        self.apply_local(StepTrained(self.config.tokens, loss, cursor, now - self._stepped_at))
        self._stepped_at = now
        for ask in boundary_commands(self.state, self._next_rounds(now)):
            match ask:
                case CopyFragments():
                    step = self.state.learner_step
                    self.fragment_copies = {
                        index: self.model.copy_to_offer(index, step) for index in ask.fragments
                    }
                    self.apply_local(FragmentsCopied(ask.fragments))
                    for index, steps in enumerate(copies_in_use(self.state)):
                        self.model.keep(index, steps)
                    self.world.reach_point(self, "copied")
                case AdoptVersions():
                    self._adopt(ask)
                case StoreCheckpoint():
                    self._jobs.checkpoint(ask.learner_step)
                    self.apply_local(CheckpointCaptured(ask.learner_step))
                case Leave():
                    raise AssertionError("a final model is not stepped")
        if self.state.final:
            digest = self.model.digest()
            self._check_digest(digest)
            self.apply_local(LeaveRequested(Leaving("finished", digest)))
        self.start_jobs()
        jitter = 0.95 + 0.1 * self.world.random.random()
        self.work_for(self.config.step_seconds * jitter, self._boundary)

    def _next_rounds(self, now: float) -> range:
        state = self.state
        mean_seconds = state.step_seconds or 0.0
        pace_seconds = state.pace_seconds
        if not state.round:
            config = self.run_config
            pace_seconds = mean_seconds * pace_steps(config.inner_steps, config.fragments)
        since_seconds = max(0.0, now - self._round_heard_at)
        return rounds_ahead(
            state.round, pace_seconds, since_seconds, mean_seconds, self.run_config.fragments
        )

    def _adopt(self, ask: AdoptVersions) -> None:
        settings = self.run_config.adoption
        for index, version in ask.versions:
            held, arrays = self.fetched.pop(index)
            assert held == version
            if settings.carry and not ask.refresh:
                self.world.count_branch("a learner carries its work over")
                merged_step = self.state.fragments[index].merged_step_since_anchor(version)
                self.model.carry(index, arrays, merged_step)
            else:
                self.model.load(index, arrays, 0.0 if ask.refresh else settings.alpha)
        self.apply_local(VersionsAdopted(ask.versions, ask.refresh))
        if ask.refresh:
            self.world.count_branch(f"a learner refreshes all to {ask.refresh}")
        self.world.reach_point(self, "adopted")

    # Speaking.

    def _send_next(self) -> None:
        word = next_message(self.state)
        if word is not None:
            self.apply_local(MessageSent(word))
            self.world.reach_point(self, f"{word.kind} composed")
            self._send_until_recorded(word)

    def _send_until_recorded(self, word: LearnerMessage) -> None:
        if self.state.in_flight != word:
            return
        self._send(word)
        self.call_later(RESEND_SECONDS, lambda: self._send_until_recorded(word))

    def _send(self, word: LearnerMessage) -> None:
        payload, speaker, kind = encode_event(word), sender_of(word), word.kind
        inbox = self.world.inboxes[self.config.region]

        def answered(result: int | Failure) -> None:
            self.world.reach_point(self, f"{kind} acknowledged")

        def put() -> int:
            return self.world.faults.put(inbox, speaker, kind, payload)

        self.world.network.call(self, "nats", "say", put, answered)

    # The end.

    def _check_digest(self, digest: bytes) -> None:
        closed = self.state.closed
        assert closed is not None
        if digest != closed.digest:
            raise Disagreement(f"learner {self.config.id} ends with another model than the run's")

    def _finish(self) -> None:
        self.is_finished = True
        self.kill()
        self.world.learner_finished(self)


def _ordinal(name: str) -> int:
    return int.from_bytes(name.encode(), "big")
