"""Checks all invariants over the events of one run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import cache

from decodiloco.merge.self_test import self_test
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from replay.errors import InvariantBroken
from replay.invariants import blobs, retention, rounds, state, tape, versions
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from replay.tape.horizon import NO_HORIZON, BlobHorizon
from streams.envelope import Envelope
from streams.errors import ChainBroken
from streams.events import FragmentMerged, RunClosed, SnapshotStored

TIME_CHECK_EVENTS = 16  # events between two checks, each of which folds an event again
SNAPSHOT_CHECK_INTERVAL = 4  # a check costs as much as fifty events


def is_delta(key: str) -> bool:
    """Whether a blob is a delta: a learner may name one it did not store, and is left out then."""
    return "/delta/" in key


@cache
def expected_self_test() -> bytes:
    """The digest of the merge self-test, as this process computes it."""
    return self_test()


class EventsApply(Invariant):
    """Every event can be folded at its position."""

    name = "facts follow"


class NoInternalErrors(Invariant):
    """No assertion fails in syncers, mergers and learners, and no message stops them."""

    name = "no machine stumbles"


EVENT_INVARIANTS: tuple[type[Invariant], ...] = (
    tape.OneChain,
    tape.FencesIncrease,
    tape.InboxMessagesOnce,
    tape.LearnerMessagesOnce,
    tape.MessagesFromOwnLearner,
    tape.IncarnationsInOrder,
    tape.CheckpointIsOnTape,
    tape.OldRulesGetNothingNew,
    tape.DataCursorContinues,
    rounds.RoundsInOrder,
    rounds.VersionsIncreaseByOne,
    rounds.WindowHoldsWaitingOffers,
    rounds.QuorumReached,
    rounds.SettingsWithinLimits,
    rounds.OffersJudgedOnce,
    rounds.ParticipationAsReported,
    rounds.StepsMergedOnce,
    rounds.VersionsNeverDecrease,
    rounds.BaseVersionWasAdopted,
    rounds.QuarantinedForStrikes,
    rounds.CountersIncrease,
    rounds.RefusalsHaveReasons,
    versions.VersionsStoredInTurn,
    retention.HorizonKeepsNeededBlobs,
    state.ClosedWithCurrentState,
    state.FinishedWithFinalModel,
)


class InvariantChecker:
    """Checks one run: call `check` for each record in order, then `finish`.

    `store` holds the blobs that events name; None skips their checks. A blob whose key
    `is_excused` may be missing. `reference` is another implementation of the fold to compare
    with. `horizon` says which blobs the store still has.
    """

    def __init__(
        self,
        opening: Opening,
        store: BlobStore | None = None,
        is_excused: Callable[[str], bool] = is_delta,
        reference: state.ReferenceFold | None = None,
        horizon: BlobHorizon = NO_HORIZON,
    ) -> None:
        """Creates every invariant, and the two accounts of the run that they are checked on.

        `state` is computed by the syncer's own code, and `ledger` independently of it. The
        invariants in public attributes are also used by the simulator, which sees more than events.
        """
        self.ledger = Ledger(opening)
        self.state: RunState = initial_state(opening)
        self.liveness = state.RunRecovers()
        self.recordings = state.TornRecordingContinues()
        self.same_bytes = state.MergesAreReproducible()
        self.deletions = retention.DeletesOnlyBelowHorizon(opening.run.retention.checkpoints_kept)
        self.promises = versions.PromisedStatesCanBeRebuilt(opening.run.name)
        self.internal_errors = NoInternalErrors()
        self._store = store
        self._is_excused = is_excused
        self._reference_fold = reference
        self._digests: list[bytes] = []
        self._event_invariants: list[Invariant] = [
            *(kind() for kind in EVENT_INVARIANTS),
            state.SelfTestPassed(expected_self_test()),
        ]
        if store is not None:
            self._event_invariants.append(blobs.BlobsBeforeEvents(store, is_excused, horizon))
            self._event_invariants.append(blobs.MergeMatchesDeltas(store, horizon))
        self._events_apply = EventsApply()
        self.state_digest = state.StateDigestMatches()
        self._bounded_state = state.BoundedState()
        self._fold_ignores_time = state.FoldIgnoresTime()
        self._snapshot_round_trip = state.SnapshotRoundTrip()
        self._state_matches_ledger = state.StateMatchesLedger()
        self._tokens_add_up = rounds.TokensAddUp()
        self._acknowledged_is_recorded = state.AcknowledgedIsRecorded()

    @property
    def all(self) -> tuple[Invariant, ...]:
        """All invariants, in the order of the reference page."""
        return (
            *self._event_invariants,
            self._events_apply,
            self.state_digest,
            self._state_matches_ledger,
            self._tokens_add_up,
            self._bounded_state,
            self._snapshot_round_trip,
            self._fold_ignores_time,
            self.deletions,
            self.promises,
            self.internal_errors,
            self._acknowledged_is_recorded,
            self.recordings,
            self.same_bytes,
            self.liveness,
        )

    def counts(self) -> Counter[str]:
        """The number of checks by name."""
        return Counter({invariant.name: invariant.checked for invariant in self.all})

    def check(self, envelope: Envelope) -> None:
        """Checks one record. Raises InvariantBroken for the first invariant that does not hold."""
        for invariant in self._event_invariants:
            invariant.check(self.ledger, envelope)
        before = self.state
        event = envelope.event
        if isinstance(event, FragmentMerged):
            self.state_digest.check_merge(before, self._reference_fold, event, envelope.position)
        self.state = self._fold(before, envelope)
        self.ledger.apply(envelope)
        self.promises.add(envelope)
        if self._reference_fold is not None:
            self._reference_fold.apply(envelope)
        self._digests.append(envelope.digest)
        self._state_matches_ledger.check_state(self.ledger, self.state)
        if isinstance(event, FragmentMerged | RunClosed):
            self._tokens_add_up.check_state(self.ledger, self.state)
            self._bounded_state.check_state(self.state)
        # These two checks are expensive, so they are made only for a sample of the events.
        if isinstance(event, SnapshotStored) and event.position % SNAPSHOT_CHECK_INTERVAL == 0:
            self._snapshot_round_trip.check_state(self.state.opening, self.state)
        if envelope.position % TIME_CHECK_EVENTS == 0:
            self._fold_ignores_time.check_fold(before, envelope, self.state)

    def finish(
        self,
        attempted: Mapping[bytes, int] | None = None,
        acknowledged: Mapping[bytes, int] | None = None,
    ) -> None:
        """Makes the checks that need the whole tape: of the final state, and of the store.

        A simulation also passes the records that writers have `attempted` to append and those that
        the server has `acknowledged`, each as positions by digest.
        """
        self._tokens_add_up.check_state(self.ledger, self.state)
        self._snapshot_round_trip.check_state(self.state.opening, self.state)
        if self._store is not None:
            self.promises.check_store(self._store.size, self._is_excused)
        if attempted is not None and acknowledged is not None:
            self._acknowledged_is_recorded.check_records(self._digests, attempted, acknowledged)

    def _fold(self, before: RunState, envelope: Envelope) -> RunState:
        """Folds one event. Raises InvariantBroken if the syncer's state machine rejects it."""
        try:
            after = fold(before, envelope)
        except (ChainBroken, AssertionError, LookupError, ValueError) as error:
            what = f"{envelope.event.kind}: {type(error).__name__}: {error}".rstrip(": ")
            raise InvariantBroken(self._events_apply.name, what, envelope.position) from error
        self._events_apply.checked += 1
        return after
