"""Retrains a tape's learners, recomputes its merges and compares both with the tape.

Processes records in order, training each learner just far enough for its next event. The caller
prints the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import torch

from decodiloco.config import RunConfig
from decodiloco.errors import BlobCorrupt, BlobMissing, ConfigInvalid
from decodiloco.learner.checkpoint.format import RawArrays
from decodiloco.learner.fingerprint import fingerprint
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.versions import VersionReader
from decodiloco.process.progress import ReportProgress, ignore_progress
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import read_raw
from decodiloco.store.keys import key_of_checkpoint
from decodiloco.store.run.opening import Opening
from decodiloco.training.evaluation import load_parameters
from decodiloco.training.text.corpus import Corpus, read_corpus
from decodiloco.training.text.shards import Cursor
from replay.errors import Differs, NotReached
from replay.retrain.comparator import TapeComparator
from replay.retrain.delta_encoder import DeltaEncoder
from replay.retrain.history import IncarnationHistory, TrainingHistory
from replay.retrain.history_reader import read_history
from replay.retrain.merged_model import RetrainedModel
from replay.retrain.recorded_machine import (
    fingerprint_differences,
    fingerprint_fields,
    match_torch_settings,
    restoring_torch_settings,
)
from replay.retrain.result import IncarnationResult, RetrainResult, ValidationLoss
from replay.retrain.retrained_learner import (
    RecomputedCheckpoint,
    RecomputedDelta,
    RetrainedLearner,
    RunContext,
)
from replay.retrain.workload import BuiltInWorkload, Workload
from replay.state.checked_fold import fold_checked
from replay.state.rebuild import opening_event, read_opening
from replay.tape.checkpoints import deleted_checkpoint_error, is_deleted_from
from replay.tape.horizon import horizon_of
from replay.tape.source import TapeSource
from streams.codec import unpack
from streams.envelope import Envelope
from streams.errors import Unreadable, UsageError
from streams.event_parts import CURSOR_BYTES_MAX
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    EvaluationReported,
    FragmentMerged,
    LearnerJoined,
    RoundOpened,
    RunClosed,
    RunOpened,
)


@dataclass(frozen=True, slots=True)
class RetrainScope:
    """The part of a tape to retrain.

    Empty `learners` means all. `until` is the last position to process. The merged model is
    evaluated at the start, at the end, and every `evaluate_merges` merges if that is set.
    """

    learners: Sequence[str] = ()
    until: int | None = None
    evaluate_merges: int | None = None
    until_merge: int | None = None  # in place of `until`

    def on_tape(self, run: str, records: Sequence[Envelope]) -> RetrainScope:
        """Checks the scope against a tape, and returns it with its last position, `until`.

        Raises NotReached for a learner or a merge that the tape does not have.
        """
        events = (record.event for record in records)
        known = sorted({event.learner for event in events if isinstance(event, LearnerJoined)})
        for name in self.learners:
            if name not in known:
                raise NotReached(
                    f"run {run}: no learner {name} on this tape; there are {', '.join(known)}"
                )
        if self.until_merge is None:
            return replace(self, until=min(self.until or len(records), len(records)))
        merge_positions = {
            record.event.step: record.position
            for record in records
            if isinstance(record.event, FragmentMerged)
        }
        if self.until_merge not in merge_positions:
            raise NotReached(
                f"run {run}: no merge {self.until_merge} on this tape; it has merges "
                f"{min(merge_positions, default=0)} to {max(merge_positions, default=0)}"
            )
        return replace(self, until=merge_positions[self.until_merge])

    def includes(self, learner: str) -> bool:
        return not self.learners or learner in self.learners


WHOLE_TAPE = RetrainScope()


def retrain_source(
    source: TapeSource, data: str | None, scope: RetrainScope, report_progress: ReportProgress
) -> RetrainResult:
    """Opens a recorded run, trains its learners again, and compares the results with it.

    `data` overrides the location of the training text. If retention has deleted blobs that are
    needed (there is a `horizon`), the error says so.
    """
    records = list(source.envelopes())
    opened = opening_event(records[0] if records else None, source)
    scope = scope.on_tape(source.run, records)
    horizon = horizon_of(records)
    store = source.open_store(opened)
    try:
        opening = checked_opening(records, store, opened)
        run = opening.run
        check_reproducible(run)
        if scope.learners and horizon.position:
            raise horizon.beyond_horizon(
                source.run, "the stored work of the learners that are not retrained"
            )
        training = run.training if data is None else run.training.model_copy(update={"data": data})
        try:
            corpus = read_corpus(training, run.model.context)
        except ConfigInvalid as error:
            hint = "" if data is not None else "; pass the run's training text with --data"
            raise ConfigInvalid(f"{error}{hint}") from None
        return retrain_tape(records, opening, store, corpus, scope, report_progress)
    except BlobMissing as error:
        if not horizon.position:
            raise
        raise horizon.beyond_horizon(source.run, f"a required blob ({error})") from error
    finally:
        store.close()


def checked_opening(records: Sequence[Envelope], store: BlobStore, opened: RunOpened) -> Opening:
    """Reads the run's opening, and checks the tape before any training. Raises Differs."""
    opening = read_opening(store, opened)
    for _ in fold_checked(records, opening):
        pass
    return opening


def retrain_tape(
    records: Sequence[Envelope],
    opening: Opening,
    store: BlobStore,
    corpus: Corpus,
    scope: RetrainScope = WHOLE_TAPE,
    report_progress: ReportProgress = ignore_progress,
) -> RetrainResult:
    """Retrains the learners of a tape and compares their output with it.

    `records` must be the whole tape. `store` supplies the initial fragments; other blobs are read
    only after a difference. On a synthetic tape nothing is compared, and the result is the losses.

    Raises UsageError unless the built-in trainer trained the run on this text, and Differs if the
    tape is inconsistent. Raises BlobMissing or BlobCorrupt if the initial fragments, or the deltas
    of learners outside the scope, cannot be read.
    """
    for record in records[: scope.until]:
        if isinstance(record.event, LearnerJoined) and scope.includes(record.event.learner):
            check_one_rank(record.position, record.event)
    is_confirmed_by_evaluation = check_text(records, corpus)
    is_confirmed_by_cursor = _check_cursors(records, corpus, scope)
    workload = BuiltInWorkload(opening.run, corpus)
    result = train_under_tape(records, opening, store, workload, scope, report_progress)
    result.is_text_checked = is_confirmed_by_evaluation or is_confirmed_by_cursor
    return result


def train_under_tape(
    records: Sequence[Envelope],
    opening: Opening,
    store: BlobStore,
    workload: Workload,
    scope: RetrainScope = WHOLE_TAPE,
    report_progress: ReportProgress = ignore_progress,
) -> RetrainResult:
    """Trains any `workload` with the steps and merges of a tape, and compares the results.

    Unlike `retrain_tape`, it does not check the training text or the number of ranks.
    """
    history = read_history(records, opening, scope.learners)
    retraining = _Retraining(history, opening, store, workload)
    retraining.result.horizon = horizon_of(records)
    with restoring_torch_settings():
        retraining.run(records, scope, report_progress)
    return retraining.result


def check_text(records: Sequence[Envelope], corpus: Corpus) -> bool:
    """Whether an evaluation confirms this text. Raises UsageError if all used another text."""
    digests = [
        record.event.dataset_digest
        for record in records
        if isinstance(record.event, EvaluationReported)
    ]
    if digests and corpus.digest not in digests:
        raise UsageError(
            "this is not the text of the run: its validation part has digest "
            f"{corpus.digest.hex()[:16]}, but the run was evaluated on {digests[0].hex()[:16]}; "
            "pass the run's training text with --data"
        )
    return bool(digests)


def _check_cursors(records: Sequence[Envelope], corpus: Corpus, scope: RetrainScope) -> bool:
    """Whether the learners' recorded data positions confirm that they trained on this text.

    Such a cursor may contain a digest of the text. Raises UsageError if it is that of another.
    """
    text_id = corpus.text_id()
    is_confirmed = False
    for record in records[: scope.until]:
        event = record.event
        if not isinstance(event, DeltaOffered) or not scope.includes(event.learner):
            continue
        try:
            recorded = str(unpack(event.cursor, CURSOR_BYTES_MAX)["text"])
        except Unreadable, TypeError, KeyError:
            continue  # other trainers, and the data reader named `bytes`, record no digest
        if recorded != text_id:
            raise UsageError(
                f"this is not the text of the run: it has digest {text_id}, but at position "
                f"{record.position} learner {event.learner} trained on {recorded[:16]!r}; pass "
                "that text with --data, or stop before that position with --until"
            )
        is_confirmed = True
    return is_confirmed


def check_one_rank(position: int, joined: LearnerJoined) -> None:
    """Raises UsageError if a learner trained with several processes (ranks)."""
    ranks = fingerprint_fields(joined.fingerprint).get("ranks", "1")
    if ranks != "1":
        raise UsageError(
            f"learner {joined.learner}, which joined at position {position}, trained on {ranks} "
            "ranks; one process cannot repeat the order in which they summed gradients. Choose "
            "other learners with --learner, or stop earlier with --until; `replay verify` checks "
            "every merge"
        )


class _Retraining:
    """One pass over a tape."""

    def __init__(
        self, history: TrainingHistory, opening: Opening, store: BlobStore, workload: Workload
    ) -> None:
        """Prepares the merged model and the comparisons; learners are built as they join."""
        self.result = RetrainResult(opening.run.name, history.is_synthetic)
        self._history = history
        self._opening = opening
        self._store = store
        self._workload = workload
        recorded = VersionReader(store)
        self._model = RetrainedModel(opening, recorded, history)
        encoder = DeltaEncoder(opening, history)
        self._context = RunContext(opening, workload, history, self._model.take_version, encoder)
        self._comparator = TapeComparator(opening, recorded, self.result)
        self._evaluated = workload.model()  # gets the merged weights for each evaluation
        self._learners: dict[int, RetrainedLearner] = {}  # by the position of their join
        self._optimizer_states: dict[int, RawArrays] = {}  # of checkpoints that are loaded later
        self._cursors: dict[str, Cursor] = {}
        self._tokens = opening.tokens

    def run(
        self, records: Sequence[Envelope], scope: RetrainScope, report_progress: ReportProgress
    ) -> None:
        """Processes the records up to the scope's end, and evaluates the merged model."""
        result = self.result
        result.tape_events = len(records)
        result.learners = tuple(sorted(set(scope.learners)))
        last = len(records) if scope.until is None else min(scope.until, len(records))
        self._evaluate()
        state = initial_state(self._opening)
        for envelope in records[:last]:
            self._handle(state, envelope)
            state = fold(state, envelope)
            result.events = envelope.position
            if isinstance(envelope.event, FragmentMerged) and scope.evaluate_merges:
                self._evaluate(every_merges=scope.evaluate_merges)
            report_progress(envelope.position, last)
        self._evaluate()

    def _handle(self, before: RunState, envelope: Envelope) -> None:
        """Repeats what led to this record: a join, training up to a blob, or a merge.

        `before` is the run's state before it. A learner outside the scope gives its stored deltas.
        """
        position = envelope.position
        event = envelope.event
        match event:
            case LearnerJoined() if position in self._history.incarnations:
                self._start_incarnation(self._history.incarnations[position])
            case DeltaOffered() if event.incarnation in self._history.incarnations:
                self._train_to(event.incarnation, event.learner_step)
                self._drop_if_finished(position, event.incarnation)
            case DeltaOffered() if position in self._history.merged_at:
                self._model.add_delta(position, event, event.manifest)
                self.result.stored_deltas += 1
            case CheckpointStored() | CheckpointWritten():
                if event.incarnation in self._history.incarnations:
                    self._train_to(event.incarnation, event.learner_step)
                    self._drop_if_finished(position, event.incarnation)
            case RoundOpened():
                self._tokens = event.tokens
            case FragmentMerged():
                self._merge(before, position, event)
            case RunClosed():
                digest = model_digest(self._opening.layout, self._model.tensors())
                self._comparator.check_model(position, event, digest)
            case _:
                pass

    def _start_incarnation(self, incarnation: IncarnationHistory) -> None:
        """Handles a learner's join: adds its counts to the result, and rebuilds the learner.

        The recorded `fingerprint` describes its machine. Torch is set up like it as far as
        possible, and the remaining differences are noted.
        """
        recorded = incarnation.joined.fingerprint
        counts = IncarnationResult(incarnation.learner, incarnation.incarnation)
        self.result.incarnations[incarnation.incarnation] = counts
        if not self.result.synthetic:
            match_torch_settings(recorded)
            counts.fingerprint_differences = fingerprint_differences(
                fingerprint(torch.device("cpu")), recorded
            )
        if not incarnation.has_output:
            return
        moments = (
            self._initial_optimizer_state(incarnation) if incarnation.moments_position else None
        )
        learner = RetrainedLearner(incarnation, self._context, moments)
        if self.result.synthetic and incarnation.learner in self._cursors:
            learner.resume(self._cursors[incarnation.learner])  # synthetic joins have no cursor
        self._learners[incarnation.incarnation] = learner

    def _initial_optimizer_state(self, incarnation: IncarnationHistory) -> RawArrays:
        """The optimizer state with which a learner joined: recomputed, or else from the store.

        A recomputed one is freed after the last join that needs it.
        """
        position = incarnation.moments_position
        moments = self._optimizer_states.get(position)
        if moments is None:
            stored = self._history.checkpoints[position]
            if is_deleted_from(self._store, self._opening.run, stored):
                raise deleted_checkpoint_error(self._opening.run, stored)
            key = key_of_checkpoint(self._opening.run.name, stored)
            moments = read_raw(self._store, key, stored.manifest)
        self._history.checkpoint_uses[position] -= 1
        if not self._history.checkpoint_uses[position]:
            self._optimizer_states.pop(position, None)
        return moments

    def _train_to(self, incarnation: int, step: int) -> None:
        """Trains a learner through this step, and compares each delta and checkpoint it makes."""
        learner = self._learners[incarnation]
        counts = self.result.incarnations[incarnation]
        if not self.result.synthetic:
            match_torch_settings(learner.incarnation.joined.fingerprint)
        before = learner.step
        for recomputed in learner.train_to(step):
            if isinstance(recomputed, RecomputedDelta):
                self._on_recomputed_delta(learner, counts, recomputed)
            else:
                self._on_recomputed_checkpoint(learner, counts, recomputed)
        counts.steps += learner.step - before
        counts.adoptions = learner.adoptions

    def _on_recomputed_delta(
        self, learner: RetrainedLearner, counts: IncarnationResult, recomputed: RecomputedDelta
    ) -> None:
        """Compares a delta with the tape, and keeps it or the stored one for its merge."""
        self._cursors[learner.incarnation.learner] = recomputed.cursor
        chosen = self._comparator.choose_delta(counts, recomputed)
        if recomputed.position in self._history.merged_at:
            self._model.add_delta(recomputed.position, recomputed.offer, chosen, recomputed.encoded)

    def _on_recomputed_checkpoint(
        self, learner: RetrainedLearner, counts: IncarnationResult, recomputed: RecomputedCheckpoint
    ) -> None:
        """Compares a checkpoint with the tape, and keeps it if a later join loads it.

        If it differs, the learner continues with the stored optimizer state, so that the difference
        does not spread.
        """
        stored = self._compare_checkpoint(counts, recomputed)
        if stored is not None:
            # A diverged learner's state is not finite and cannot be loaded; it is reported already.
            with suppress(BlobCorrupt):
                learner.load_moments(stored)
        if recomputed.position in self._history.checkpoint_uses:
            self._optimizer_states[recomputed.position] = (
                recomputed.arrays if stored is None else stored
            )

    def _compare_checkpoint(
        self, counts: IncarnationResult, recomputed: RecomputedCheckpoint
    ) -> RawArrays | None:
        """Compares a checkpoint with the tape; returns the stored optimizer state if it differs.

        One that was deleted, or was only on a learner's disk, cannot be read. Its other digest may
        be due to the random state alone, so it is only counted, and the next deltas decide. That is
        an error if a later join loads it and the tape may lack merges that went into it.
        """
        event = recomputed.stored
        run = self._opening.run
        is_identical = recomputed.encoded.manifest == event.manifest
        was_written_to_disk = (
            recomputed.position in self._history.incarnations[event.incarnation].written
        )
        key = key_of_checkpoint(run.name, event)
        differs_from_disk = was_written_to_disk and not is_identical
        if differs_from_disk and self._store.size(key) is None:
            self.result.checkpoints_on_disks += 1
            return None
        if is_identical or not is_deleted_from(self._store, run, event):
            return self._comparator.compare_checkpoint(counts, recomputed)
        is_restored = recomputed.position in self._history.checkpoint_uses
        if is_restored and not recomputed.is_fully_reported:
            raise deleted_checkpoint_error(run, event)
        self.result.checkpoints_deleted += 1
        return None

    def _drop_if_finished(self, position: int, incarnation: int) -> None:
        """Frees a learner after its last offer or checkpoint."""
        if position == self._history.incarnations[incarnation].last_position:
            del self._learners[incarnation]

    def _merge(self, before: RunState, position: int, event: FragmentMerged) -> None:
        """Recomputes a merge, compares it, and advances the model.

        Raises Differs if a delta that the recorded merge took is now left out.
        """
        order = self._model.merge_order(before, event)
        recomputed = self._model.merge(order, position)
        if recomputed.left_out and not self.result.synthetic:
            first = recomputed.left_out[0]
            raise Differs(
                f"the delta of {first.position} cannot be merged: {first.reason}", position
            )
        self.result.merges_made += 1
        chosen = self._comparator.choose_version(position, event, order, recomputed)
        self._model.apply(order, recomputed, chosen)

    def _evaluate(self, every_merges: int = 1) -> None:
        """Records the merged model's validation loss if this is an `every_merges`-th merge."""
        merge = self._opening.step + self.result.merges_made
        losses = self.result.losses
        is_recorded = bool(losses) and losses[-1].step == merge
        if merge % every_merges or is_recorded:
            return
        load_parameters(self._evaluated, self._opening.layout.join(self._model.tensors()))
        loss = self._workload.held_out_loss(self._evaluated)
        losses.append(ValidationLoss(merge, self._tokens, loss))


def check_reproducible(run: RunConfig) -> None:
    """Raises UsageError if the run has settings that the built-in retraining cannot repeat.

    Activation checkpointing is not among them, since it changes no result.
    """
    if run.is_scripted:
        raise UsageError(
            f"a script trained run {run.name}; add its command: `replay retrain RUN -- COMMAND`"
        )
    used = {
        "model.from": run.model.source,
        "training.micro_batch_sequences": run.training.micro_batch_sequences,
        "training.precision": run.training.precision == "bf16",
        "training.compile": run.training.compile,
    }
    if names := [name for name, value in used.items() if value]:
        raise UsageError(
            f"run {run.name} sets {', '.join(names)}, which retraining does not reproduce; "
            "`replay verify` checks its merges"
        )
