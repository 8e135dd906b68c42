"""`replay retrain RUN -- COMMAND`: runs the command once for each incarnation that is needed.

Learners delete their older checkpoints. So if an incarnation began from one that the store lacks,
the incarnation that wrote it is retrained first, even if it is that of another learner.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from decodiloco.errors import BlobMissing
from decodiloco.launch.command import named_files
from decodiloco.launch.placement import first_gpus
from decodiloco.launch.sandbox.opening import Sandbox, open_sandbox
from decodiloco.launch.supervisor import ProcessFailed, how_it_ended
from decodiloco.learner.journal import decode_journal
from decodiloco.process.launch import Launch
from decodiloco.process.progress import Notify
from decodiloco.process.signals import interrupting_signals
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import key_of_checkpoint
from replay.errors import BeyondHorizon
from replay.retrain.history import IncarnationHistory, TrainingHistory
from replay.retrain.history_reader import read_history
from replay.retrain.recorded_machine import fingerprint_gpus, fingerprint_threads
from replay.retrain.result import RetrainResult
from replay.retrain.retraining import RetrainScope, check_one_rank, checked_opening
from replay.retrain.script_job import JobFolder, ScriptJob, ScriptOutcome
from replay.state.rebuild import opening_event
from replay.tape.horizon import horizon_of
from replay.tape.source import TapeSource
from streams.errors import UsageError

MEMBER = "replay.retrain.script_member:RetrainedMember"
FAILED_ADVICE = "see its output above"
ENDED_EARLY_ADVICE = (
    "pass the arguments that trained the run. If it resumes from a checkpoint of its own, move "
    "that away"
)


def retrain_script(
    source: TapeSource, scope: RetrainScope, command: Sequence[str], notify: Notify
) -> RetrainResult:
    """Retrains a run by running the user's script again, and compares it with the tape.

    The command runs in a sandbox, once for each start of a learner (incarnation) in the scope.
    Raises UsageError before the first if one of them cannot be retrained.
    """
    source = source.as_far_as_recorded(notify)  # a run that was killed has no sealed tape
    records = list(source.envelopes())
    opened = opening_event(records[0] if records else None, source)
    scope = scope.on_tape(source.run, records)
    with closing(source.open_store(opened)) as store:
        history = read_history(records, checked_opening(records, store, opened))
        jobs = plan_jobs(history, scope, store, source.run, source.stores.endpoint)
    result = RetrainResult(source.run, is_script=True, horizon=horizon_of(records))
    result.tape_events = len(records)
    result.events = scope.until or len(records)
    result.learners = tuple(sorted(set(scope.learners)))
    with interrupting_signals(), ExitStack() as stack:
        scratch = Path(stack.enter_context(TemporaryDirectory(prefix="retrain-"))).resolve()
        folder = JobFolder(scratch)
        folder.write_tape(records)
        # One for each learner: its restart may load its files, but another learner must not.
        sandboxes: dict[str, Sandbox] = {}
        for job in jobs:
            incarnation = history.incarnations[job.incarnation]
            if incarnation.learner not in sandboxes:
                opening = open_sandbox(command, records[0].time_seconds, scratch, notify)
                sandboxes[incarnation.learner] = stack.enter_context(opening)
            notify(_announcement(incarnation, job))
            folder.write_job(job)
            variables = script_variables(incarnation, folder, command)
            status = sandboxes[incarnation.learner].run(variables)
            _add_outcome(
                result, _require_usable_outcome(folder.read_outcome(), command, status, notify)
            )
    return result


def plan_jobs(
    history: TrainingHistory, scope: RetrainScope, store: BlobStore, run: str, endpoint: str | None
) -> list[ScriptJob]:
    """Plans which starts of learners (incarnations) to retrain, and each up to which step.

    One may have loaded a checkpoint that the store no longer has. Then the earlier incarnation that
    wrote it must be retrained that far too, so the plan is made backwards. The result is in the
    order of the joins.
    """
    assert scope.until is not None
    jobs = []
    needed: dict[int, list[int]] = defaultdict(list)  # checkpoints, by their incarnation
    endpoint = endpoint if store.url.startswith("s3://") else None
    for position, incarnation in sorted(history.incarnations.items(), reverse=True):
        steps = [history.checkpoints[checkpoint].learner_step for checkpoint in needed[position]]
        if scope.includes(incarnation.learner):
            steps += _offered_steps(incarnation, scope.until)
        if not steps:
            continue
        check_one_rank(position, incarnation.joined)
        _check_journal(incarnation, history)
        checkpoints = tuple(needed[position])
        jobs.append(ScriptJob(position, max(steps), scope.until, checkpoints, store.url, endpoint))
        start = history.checkpoints.get(incarnation.moments_position)
        if start is not None and store.size(key_of_checkpoint(run, start)) is None:
            needed[start.incarnation].append(incarnation.moments_position)
    return jobs[::-1]


def _offered_steps(incarnation: IncarnationHistory, until: int) -> Iterator[int]:
    for step, boundary in incarnation.boundaries.items():
        if any(position <= until for position in boundary.offers):
            yield step


def _check_journal(incarnation: IncarnationHistory, history: TrainingHistory) -> None:
    """Raises UsageError unless the tape has this learner's journal of its script's steps."""
    if history.is_synthetic:
        raise UsageError(
            "a synthetic tape has no script's steps; to train a script under its failures, pass "
            "it to `decodiloco up --learners N --faults TAPE -- COMMAND`"
        )
    if not [*decode_journal(bytes(incarnation.journal))]:
        raise UsageError(
            f"the tape does not have the steps of learner {incarnation.learner}. A script records "
            "them in a run of release 0.6 or later, if it gets its run from the launcher or states "
            "its length. For a run of the built-in trainer, leave out the command"
        )


def _announcement(incarnation: IncarnationHistory, job: ScriptJob) -> str:
    """The line that says what a job retrains."""
    steps = f"its own steps {incarnation.joined.learner_step + 1} to {job.last_step}"
    parts = [f"retraining learner {incarnation.learner}, {steps}"]
    last_offers = incarnation.boundaries[job.last_step].offers.values()
    if any(offer.work and offer.work.is_idle for offer in last_offers):
        parts.append("the last ones only waited for the run's end")
    if job.checkpoints:
        parts.append("this also recomputes the checkpoint of a later join")
    if incarnation.is_journal_cut:
        parts.append("WARNING: the tape lacks the timing of its last steps, so those may differ")
    return "; ".join(parts)


def script_variables(
    incarnation: IncarnationHistory, folder: JobFolder, command: Sequence[str] = ()
) -> dict[str, str]:
    """The environment variables that make the user's script retrain the job in `folder`.

    They replace its connection to a run by `RetrainedMember`, and give it as many GPUs and threads
    as the recorded learner had.
    """
    role = next(decode_journal(bytes(incarnation.journal))).role
    launch = Launch(run=str(folder.path), learner=incarnation.learner, role=role, member=MEMBER)
    launch = replace(launch, files=shlex.join(named_files(command)))
    recorded = incarnation.joined.fingerprint
    variables = launch.variables() | first_gpus(fingerprint_gpus(recorded))
    if threads := fingerprint_threads(recorded):
        variables["OMP_NUM_THREADS"] = str(threads)
    return variables


def _require_usable_outcome(
    outcome: ScriptOutcome | None, command: Sequence[str], status: int, notify: Notify
) -> ScriptOutcome:
    """Returns what a retrained script has reported, or raises if it ended too early.

    `status` is its exit status. An early end is only a notice if a difference was found before,
    since the report should show that.
    """
    line = f"`{shlex.join(command)}`"
    if outcome is None and not status:
        raise UsageError(f"{line} ended without joining; pass the command that trained the run")
    if outcome and (outcome.is_complete or outcome.missing_blob):
        return outcome
    if outcome and outcome.was_quit:
        notify("the debugger has ended the retraining, so nothing is proved")
        raise KeyboardInterrupt
    text = f"{line} {how_it_ended(status)} before the learner's last step"
    if outcome and outcome.first_difference:
        notify(text)
        return outcome
    raise ProcessFailed(f"{text}; {FAILED_ADVICE if status else ENDED_EARLY_ADVICE}")


def _add_outcome(result: RetrainResult, outcome: ScriptOutcome) -> None:
    """Adds one retrained script's counts and first difference to the overall result.

    Raises if the script lacked a blob, and names retention as the cause if it has deleted any.
    """
    row = outcome.row  # of the report's table
    if outcome.missing_blob and result.horizon.position:
        raise BeyondHorizon(
            f"run {result.run}: retraining learner {row.learner} needs every merge since its join, "
            f"but retention has deleted some ({outcome.missing_blob}). Name a store that has them "
            "with --store, or keep all merges of the next run: retention.keep_merges=0"
        )
    if outcome.missing_blob:
        raise BlobMissing(outcome.missing_blob)
    result.incarnations[row.incarnation] = row
    if outcome.first_difference is not None:
        result.add_difference(outcome.first_difference, row.must_match)
