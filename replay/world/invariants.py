"""Invariants that hold in a simulation, whose learners are honest and whose faults are known."""

from __future__ import annotations

import re
from collections import Counter

from decodiloco.store.run.opening import Opening
from replay.invariants import protocol_version
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from streams.envelope import Envelope
from streams.events import (
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerLost,
    MergeAbandoned,
    QuorumChanged,
)

FREE_VERDICTS = 8  # a short run may end with its first overshoot
VERDICTS_SHARE_MAX = 0.1  # of the judged deltas


class StaleVerdictsAreRare(Invariant):
    """Before the first fault, no delta is left out for its direction. Under rules 1 to 4, at most 8
    and a tenth of all deltas are left out as stale.

    Once the outer momentum overshoots, a sound delta of an older version opposes the others. The
    direction gate of rules 1 to 4 cannot tell it from a reversed one, and its strike can quarantine
    the learner. Released rules do not change, so this is excused for them alone.
    """

    name = "stale verdicts are rare"

    def __init__(self, ledger: Ledger, branches: Counter[str]) -> None:
        """Prepares to count stale verdicts: deltas of an old version left out for direction."""
        super().__init__()
        self.quarantined: set[str] = set()  # learners that were expelled, partly for those
        self._ledger = ledger
        self._branches = branches
        self._judged = 0  # deltas that were merged or left out
        self._verdicts: Counter[int] = Counter()  # by incarnation
        self._was_quorum_lowered = False

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Counts the deltas that merges leave out as stale, and notes what that has led to.

        It can quarantine an honest learner, and that can lower the quorum. `explains` then excuses
        the syncer's warnings about both.
        """
        event = envelope.event
        match event:
            case FragmentMerged() | MergeAbandoned():
                self._count(event, envelope.position)
            case LearnerLost(reason="quarantined") if self._verdicts[event.incarnation]:
                self.quarantined.add(event.learner)
            case QuorumChanged():
                self._was_quorum_lowered = bool(self.quarantined)
            case _:
                pass

    def explains(self, warning: str) -> bool:
        """Whether a syncer's warning only reports such a quarantine."""
        if warning.startswith("a learner is quarantined"):
            names = re.findall(r"(\w+) \(", warning)
            return bool(names) and self.quarantined.issuperset(names)
        return self._was_quorum_lowered and warning.endswith("after a quarantine")

    def is_stale(self, position: int) -> bool:
        """Whether an offer's base is old, or most of its steps were carried over to that base."""
        ledger = self._ledger
        offer = self._ledger.offers[position]
        return offer.base_version < ledger.versions[offer.fragment] or position in ledger.carried

    def _count(self, event: FragmentMerged | MergeAbandoned, position: int) -> None:
        """Checks that a merge leaves out honest deltas for their direction only rarely.

        Old protocol versions do so if a delta is stale, that is, based on an older version of the
        fragment. Later ones must never do so.
        """
        self._judged += len(event.left_out)
        if isinstance(event, FragmentMerged):
            self._judged += len(event.contributions)
        for excluded in event.left_out:
            offer = self._ledger.offers[excluded.position]
            if not excluded.reason.startswith("direction"):
                continue
            fault = f"a sound delta of {offer.learner} is left out: {excluded.reason}"
            is_excused = self._ledger.rules < protocol_version.WITH_AGE_AWARE_DIRECTIONS
            self.require(is_excused, fault, position)
            if self.is_stale(excluded.position):
                self._branches["a stale delta points elsewhere"] += 1
                self._verdicts[offer.incarnation] += 1
        count = self._verdicts.total()
        fault = f"{count} of {self._judged} deltas were stale and left out for their direction"
        self.require(count <= FREE_VERDICTS + VERDICTS_SHARE_MAX * self._judged, fault, position)


class QuietWithoutFaults(Invariant):
    """Before the first fault no standby takes over, no learner is lost and no syncer warns,
    except of slow learners and, under rules 1 to 4, of a quarantine for a stale delta.
    """

    name = "quiet without faults"


class ExitsAreExpected(Invariant):
    """A process fails only if it cannot reach or trust the run, is quarantined or is replaced."""

    name = "expected exits"


class MessagesAreRecorded(Invariant):
    """Each evaluation that an inbox accepted is on the tape once, even that of the final model."""

    name = "messages recorded"


class ModelStaysBounded(Invariant):
    """From rules 2 on, one learner whose parameters blow up does not blow up the merged model."""

    name = "model stays bounded"


class LossIsNoVerdict(Invariant):
    """From rules 2 on, no delta is refused for the loss that it reports."""

    name = "loss is no verdict"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event = envelope.event
        if isinstance(event, DeltaRefused) and ledger.rules >= protocol_version.WITH_ANY_LOSS:
            fault = f"a delta of {event.learner} is refused: {event.reason}"
            self.require("loss" not in event.reason, fault, envelope.position)


class HonestNormsPass(Invariant):
    """From rules 4 on and before the first fault, no delta is left out as `extreme norm`, even
    if tensors were idle. So nobody gets a strike or a quarantine for it.
    """

    name = "honest norms pass"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a merge leaves out no delta as too long, since all learners are honest."""
        event = envelope.event
        applies = ledger.rules >= protocol_version.WITH_IDLE_TENSORS
        if applies and isinstance(event, FragmentMerged | MergeAbandoned):
            extreme = {
                ledger.offers[excluded.position].learner: excluded.reason
                for excluded in event.left_out
                if excluded.reason.startswith("extreme norm")
            }
            self.require(not extreme, f"honest deltas are left out: {extreme}", envelope.position)


class OffersAreWellFormed(Invariant):
    """No delta of a shipped learner is refused for its round, base, counters or applied merges.

    A leaving learner does not wait for verdicts, so a refused delta can take with it the adoption
    that the next one builds on.
    """

    name = "offers well formed"
    _MALFORMED_REASONS = ("unknown", "fragment", "counters", "adopted", "held", "residuals")

    def __init__(self) -> None:
        super().__init__()
        self.leaving: set[int] = set()  # incarnations
        self._refused_while_leaving: set[int] = set()

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that no delta is refused for a reason that would be a bug in the learner.

        The exception is a learner that is leaving: it does not wait for answers, so after one
        refusal its next delta may build on a version that the syncer has not heard it apply.
        """
        event = envelope.event
        if not isinstance(event, DeltaRefused):
            return
        may_lack_base = event.incarnation in self._refused_while_leaving
        if not (may_lack_base and event.reason.startswith("unknown base")):
            fault = f"a delta of {event.learner} is refused: {event.reason}"
            self.require(
                not event.reason.startswith(self._MALFORMED_REASONS), fault, envelope.position
            )
        if event.incarnation in self.leaving:
            self._refused_while_leaving.add(event.incarnation)


class ResidualsMergedOnce(Invariant):
    """A residual is that of a merged delta of the same learner and fragment, and is merged once."""

    name = "residuals once"

    def __init__(self) -> None:
        super().__init__()
        self._merged: dict[int, tuple[str, int]] = {}  # learner and fragment, by a delta's position
        self._merged_with: dict[int, int] = {}  # residual -> the merged delta that contained it

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that the quantization error (residual) of a delta is merged at most once.

        A learner adds that error to a later delta, which names the earlier one by its tape
        position. The earlier one must be a merged delta of the same learner and fragment.
        """
        event = envelope.event
        position = envelope.position
        if isinstance(event, DeltaOffered):
            owner = event.learner, event.fragment
            for residual in event.residuals:
                fault = f"{residual} is not a merged delta of learner and fragment {owner}"
                self.require(self._merged.get(residual) == owner, fault, position)
        if isinstance(event, FragmentMerged):
            for offer in event.contributions:
                self._merge(offer, ledger.offers[offer], position)

    def _merge(self, position: int, offer: DeltaOffered, merged_at: int) -> None:
        for residual in offer.residuals:
            first = self._merged_with.setdefault(residual, position)
            fault = f"the residual of {residual} is merged with {first} and with {position}"
            self.require(first == position, fault, merged_at)
        self._merged[position] = offer.learner, offer.fragment


class DisksSpareDownloads(Invariant):
    """Patches give the recorded digest, and only a faulty disk costs a download that they spare."""

    name = "patches spare downloads"


class CheckpointsWithinBudget(Invariant):
    """Checkpoints from a disk take a tenth of the delta bytes, unless to leave or show liveness."""

    name = "checkpoints within budget"


class TrafficIsCounted(Invariant):
    """A learner reports no more bytes than it has moved; without faults, all of its downloads."""

    name = "traffic counted"


class RestoresWhatItNames(Invariant):
    """A joining learner has read the checkpoint that it names, at the place that it names."""

    name = "restored as named"


class ForkContinuesParent(Invariant):
    """A fork opens with its parent's versions, momentum, residuals, tokens and data cursors."""

    name = "fork continues its parent"

    def __init__(self) -> None:
        super().__init__()
        self._states: dict[int, dict[str, object]] = {}  # right after each merge

    def on_record(self, ledger: Ledger) -> None:
        if ledger.step not in self._states:
            self._states[ledger.step] = self._state_of(ledger)

    def check_opening(
        self, fork: Opening, parent: Ledger, step: int, data_step: int, position: int
    ) -> None:
        """Checks that a fork begins with the state that its parent had after merge `step`.

        Its learners' places in the data (`cursors`) must be those after merge `data_step`. For the
        parent's newest merge, the state at the end of its tape counts.
        """
        states = self._states | {parent.step: self._state_of(parent)}
        expected = states[step] | {"cursors": states[data_step]["cursors"]}
        if fork.run.codecs.fragment == "fp32":  # exact versions leave no quantization error
            expected["residuals"] = {}
        cursors = {name: learner.cursor for name, learner in fork.inherited.items()}
        fork_state = self._state_of(Ledger(fork)) | {"cursors": cursors}
        for key, found in fork_state.items():
            fault = f"the {key} of a fork at merge {step}: {found}, not {expected[key]}"
            self.require(found == expected[key], fault, position)
        checkpoints = [
            checkpoint
            for learner in fork.inherited.values()
            for checkpoint in (learner.stored, learner.on_disk)
            if checkpoint
        ]
        fault = f"a fork at merge {step} has later optimizer state: {checkpoints}"
        self.require(all(checkpoint.step <= step for checkpoint in checkpoints), fault, position)

    @staticmethod
    def _state_of(ledger: Ledger) -> dict[str, object]:
        """What a fork must take over, by name."""
        return {
            "versions": tuple(ledger.versions),
            "parameters": tuple(ledger.parameters),
            "momentum": tuple(ledger.momentum),
            "residuals": {index: blob for index, blob in ledger.residuals.items() if blob},
            "tokens": ledger.tokens,
            "cursors": {name: learner.cursor for name, learner in ledger.learners.items()},
        }
