"""The classes of all invariants, for the reference page and for the planted bugs."""

from replay.invariants import blobs, retention, rounds, state, versions
from replay.invariants.checker import EVENT_INVARIANTS, EventsApply, NoInternalErrors
from replay.invariants.invariant import Invariant
from replay.world import invariants as world
from replay.world.rebuilds import ArchiveAllowsDeletions
from replay.world.steering import SettingsFollowTheRound

WORLD_INVARIANTS = (
    world.QuietWithoutFaults,
    world.StaleVerdictsAreRare,
    world.ExitsAreExpected,
    world.MessagesAreRecorded,
    world.ModelStaysBounded,
    world.LossIsNoVerdict,
    world.HonestNormsPass,
    world.OffersAreWellFormed,
    world.ResidualsMergedOnce,
    world.DisksSpareDownloads,
    world.CheckpointsWithinBudget,
    world.TrafficIsCounted,
    world.RestoresWhatItNames,
    SettingsFollowTheRound,
    world.ForkContinuesParent,
    ArchiveAllowsDeletions,
)


def invariant_classes() -> tuple[type[Invariant], ...]:
    """The classes of all invariants, in the order of `InvariantChecker.all`."""
    return (
        *EVENT_INVARIANTS,
        state.SelfTestPassed,
        blobs.BlobsBeforeEvents,
        blobs.MergeMatchesDeltas,
        EventsApply,
        state.StateDigestMatches,
        state.StateMatchesLedger,
        rounds.TokensAddUp,
        state.BoundedState,
        state.SnapshotRoundTrip,
        state.FoldIgnoresTime,
        retention.DeletesOnlyBelowHorizon,
        versions.PromisedStatesCanBeRebuilt,
        NoInternalErrors,
        state.AcknowledgedIsRecorded,
        state.TornRecordingContinues,
        state.MergesAreReproducible,
        state.RunRecovers,
    )
