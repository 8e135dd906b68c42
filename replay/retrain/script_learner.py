"""The tensors of a script's incarnation under its history: deltas, merges and checkpoints.

Merged versions come from the store, so the other learners need not be retrained.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from decodiloco.errors import BlobMissing
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.fingerprint import fingerprint
from decodiloco.learner.machine.residuals import (
    EncodedResidual,
    residuals_from_arrays,
    residuals_to_arrays,
)
from decodiloco.learner.machine.state import Residual
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.learner.tensors.version_part import Version
from decodiloco.merge.order import VersionName
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.formats.tensors import read_tensors
from decodiloco.store.keys import checkpoint_key, key_of_buffers, manifests_of
from decodiloco.store.run.opening import Opening
from replay.retrain.comparator import TapeComparator
from replay.retrain.delta_encoder import DeltaEncoder
from replay.retrain.history import StepBoundary
from replay.retrain.history_reader import read_history
from replay.retrain.recorded_machine import (
    fingerprint_differences,
    had_varying_kernels,
    match_torch_settings,
)
from replay.retrain.result import IncarnationResult, RetrainResult
from replay.retrain.script_job import JobFolder, ScriptOutcome
from replay.state.rebuild import read_opening
from streams.envelope import Envelope
from streams.events import BuffersStored, DeltaOffered, FragmentMerged, RunOpened

ByFragment = Callable[[int], bool]


class ScriptLearner:
    """Does to a script's model what its recorded incarnation did. Call `load` first.

    Its methods raise BlobMissing for what the store no longer has.
    """

    def __init__(self, folder: JobFolder, trained: UserModel) -> None:
        """Prepares to retrain one recorded learner inside the process of the user's script.

        `folder` has the job and the tape from `replay retrain`, and `trained` is the script's
        model.
        """
        self._folder = folder
        job = folder.read_job()
        self._job = job
        self._records = folder.read_tape()
        self._store = open_store(job.store, job.store_endpoint)
        self._recomputed = open_store(folder.path.as_uri())  # for recomputed checkpoints
        opened = self._records[0].event
        assert isinstance(opened, RunOpened)
        self.rules = opened.rules
        self.opening = read_opening(self._store, opened)
        self.tensors = LearnerTensors(self.opening, trained)
        self.has_unmatched_checkpoint = False  # this step's has another digest than the tape's
        self.is_at_last_step = False  # the job's last step is done and compared
        self._history = read_history(self._records, self.opening)
        self.incarnation = self._history.incarnations[job.incarnation]
        self._step = self.incarnation.joined.learner_step
        self._versions = RecordedVersions(self._records, self.opening)
        self._reader = VersionReader(self._store)
        self._encoder = DeltaEncoder(self.opening, self._history)
        self._checkpoint_residuals: dict[int, EncodedResidual] = {}
        device = next(iter(self.tensors.parameters.values())).device
        recorded = self.incarnation.joined.fingerprint
        match_torch_settings(recorded)
        self._counts = IncarnationResult(
            self.incarnation.learner,
            job.incarnation,
            fingerprint_differences(fingerprint(device), recorded),
            has_varying_kernels=had_varying_kernels(recorded),
        )
        self._result = RetrainResult(self.opening.run.name)
        self._comparator = TapeComparator(self.opening, self._reader, self._result)

    def load(self) -> None:
        """Loads what the learner loaded when it joined: weights, checkpoint and statistics."""
        for fragment, version in enumerate(self.incarnation.joined.versions):
            self.tensors.adopt(fragment, self._fetch(fragment, version), None, overwrite=True)
        if self.incarnation.moments_position:
            self._restore(self.incarnation.moments_position)
        elif self.opening.parent and self.opening.parent.is_rollback:
            # The fork went back to an earlier merge, and the script may have loaded a later
            # optimizer state of its own.
            self.tensors.reset_optimizers()
        self._load_statistics()

    def end_step(self, script_step: int, is_late: ByFragment) -> None:
        """Repeats what the learner did after its next step: deltas, merges and a checkpoint.

        `is_late` tells the fragments whose merge it applied only after an evaluation. Those are
        left to a later call of `adopt`.
        """
        self._step += 1
        self._counts.steps += 1
        self.has_unmatched_checkpoint = False
        boundary = self._boundary
        for position, offer in boundary.offers.items():
            self._compare(position, offer, script_step)
        self.adopt(lambda fragment: not is_late(fragment))
        if boundary.is_reset:
            self.tensors.reset_optimizers()
        if boundary.checkpoint is not None:
            position, stored = boundary.checkpoint
            # A checkpoint includes the quantization errors that the learner had yet to send.
            take = self._encoder.take_residual
            self._checkpoint_residuals = {residual: take(residual) for residual in stored.residuals}
            if position in self._job.checkpoints:
                self.capture()
        self.is_at_last_step = self._step >= self._job.last_step

    def adopt(self, is_due: ByFragment) -> None:
        """Applies the merged versions that the learner applied at this step, where `is_due`."""
        boundary = self._boundary
        for adoption in boundary.adoptions:
            if is_due(adoption.fragment):
                fragment = adoption.fragment
                version = self._fetch(fragment, adoption.version)
                self.tensors.adopt(fragment, version, adoption.merged_step, boundary.is_reset)
                self._counts.adoptions += 1

    def show(self, merge: int) -> None:
        """Puts the merged weights as of this merge into the model, as for an evaluation."""
        versions = enumerate(self._versions.at_merge(merge))
        self.tensors.show_merged({index: self._fetch(index, number) for index, number in versions})

    def capture(self) -> None:
        """Recomputes the current step's checkpoint, and saves it for a later restart.

        Its digest differs from the tape's if the script has a random generator without a seed.
        Later deltas show whether that matters.
        """
        assert self._boundary.checkpoint is not None
        position, stored = self._boundary.checkpoint
        extra = residuals_to_arrays(self._checkpoint_residuals)
        captured = self.tensors.capture()
        [manifest], _ = self.tensors.save_checkpoint(
            self._recomputed, captured, stored.learner, stored.learner_step, extra
        )
        self._folder.write_manifest(position, manifest)
        self.has_unmatched_checkpoint = manifest != stored.manifest

    def write_outcome(self, missing_blob: str, was_quit: bool) -> None:
        first = self._result.first_difference
        outcome = ScriptOutcome(self._counts, first, self.is_at_last_step, missing_blob, was_quit)
        self._folder.write_outcome(outcome)

    @property
    def _boundary(self) -> StepBoundary:
        return self.incarnation.boundaries.get(self._step) or StepBoundary()

    def _compare(self, position: int, offer: DeltaOffered, script_step: int) -> None:
        """Recomputes a delta, and compares it with the tape if it is within the job's scope.

        If it is the first that differs, the description gets the script's step number.
        """
        copy = self.tensors.copy(offer.fragment, self._step)
        encoded = self._encoder.encode(copy.value, position, offer)
        if position > self._job.compared_position:
            return
        self._comparator.compare_delta(self._counts, position, offer, encoded)
        first = self._result.first_difference
        if first is not None and first.position == position:
            text = (
                f"{first.description}; look at the {offer.inner_steps} steps that this delta "
                f"covers, of which the last is the script's step {script_step}"
            )
            self._result.first_difference = replace(first, description=text)

    def _fetch(self, fragment: int, version: int) -> Handle[HostTensors]:
        name = self._versions.name(fragment, version)
        blobs = self._reader.weights(name)
        return self.tensors.download(blobs, fragment, Version(*name.weights_blob), None)

    def _restore(self, position: int) -> None:
        """Loads the checkpoint at this position: a recomputed one, or else the stored one."""
        stored = self._history.checkpoints[position]
        run = self.opening.run
        store = self._store
        manifests = [stored.manifest, *stored.parts]
        if recomputed := self._folder.read_manifest(position):
            store = self._recomputed
            manifests = [recomputed]
        blobs = [
            (checkpoint_key(run.name, stored.learner, stored.learner_step, manifest), manifest)
            for manifest in manifests
        ]
        is_own = self.incarnation.joined.moments.source == "own"
        loaded = self.tensors.read_checkpoint(store, blobs, is_own)
        # Quantization errors that were yet to be sent are restored only from the learner's own.
        wanted = [*map(self._residual_at, stored.residuals)] if is_own else []
        self._encoder.residuals |= residuals_from_arrays(
            loaded.value.extra, wanted, self.opening.layout, run.codecs.delta
        )
        self.tensors.restore(loaded)

    def _residual_at(self, position: int) -> Residual:
        offer = self._records[position - 1].event
        assert isinstance(offer, DeltaOffered)
        return Residual(position, offer.fragment, offer.learner_step)

    def _load_statistics(self) -> None:
        """Loads the running statistics (BatchNorm's, say) that were newest at the join."""
        earlier = (record.event for record in self._records[: self._job.incarnation])
        events = self.opening.buffers, *earlier
        stored = [event for event in events if isinstance(event, BuffersStored)]
        if not stored:
            return
        newest = max(stored, key=lambda event: event.step)
        # They may have been deleted. They rarely affect training, and then the deltas will differ.
        with suppress(BlobMissing):
            key = key_of_buffers(self.opening.run.name, newest)
            arrays = read_tensors(self._store, key, newest.manifest)
            self.tensors.write_statistics({name: array.tobytes() for name, array in arrays.items()})


class RecordedVersions:
    """The versions of each fragment that a tape names."""

    def __init__(self, records: Sequence[Envelope], opening: Opening) -> None:
        """Lists, for each fragment, the blobs of every version and the merge that made it."""
        state = fold(initial_state(opening), records[0])
        self._names = [[state.version_name(index)] for index in range(opening.layout.fragments)]
        self._merges: list[list[int]] = [[] for _ in self._names]  # without the initial version
        for record in records:
            event = record.event
            if isinstance(event, FragmentMerged):
                names = self._names[event.fragment]
                names.append(names[-1].after(event.round, manifests_of(event)))
                self._merges[event.fragment].append(event.step)

    def name(self, fragment: int, version: int) -> VersionName:
        names = self._names[fragment]
        return names[version - names[0].version]

    def at_merge(self, merge: int) -> list[int]:
        """The version that each fragment had after this merge."""
        fragments = zip(self._names, self._merges, strict=True)
        return [names[bisect_right(merges, merge)].version for names, merges in fragments]
