"""Under *carry*, one learner, K = 1, mean, outer rate 1, no momentum is plain training.

At any latency: merged versions come back many steps after the copies that are in them.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from decodiloco.config import AdoptionConfig
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.device_link import DeviceLink, HostTensors
from decodiloco.learner.jobs import FetchJob, Job
from decodiloco.learner.machine.state import Anchor, FragmentState
from decodiloco.learner.tensors.anchors import Anchors
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import read_tensors
from decodiloco.store.keys import delta_key
from replay.tape.source import find_source
from replay.verify.verification import VerificationResult, verify_run
from streams.events import DeltaOffered, FragmentMerged, LearnerMessage
from tests.support.builders import manifest
from tests.support.stepped_run import SteppedRun, plain_run, small_model, train, train_plainly
from tests.unit.learner.test_plain_training import values

STEPS = 60
CARRY = {"adoption": {"carry": True}}


class DelayedLink:
    """Delays a learner's uploads, downloads and messages by a number of steps each."""

    def __init__(
        self, run: SteppedRun, core: LearnerCore, upload: int, download: int, inbox: int = 0
    ) -> None:
        self.run, self.core = run, core
        self.upload, self.download, self.inbox = upload, download, inbox
        self.under_way: list[tuple[int, Job]] = []
        self.in_flight: tuple[int, LearnerMessage] | None = None

    def work(self, step: int) -> None:
        """Starts pending jobs and completes those that are due."""
        while True:
            for job in self.core.take_jobs():
                takes = self.download if isinstance(job, FetchJob) else self.upload
                self.under_way.append((step + takes, job))
            due = [job for at, job in self.under_way if at <= step]
            self.under_way = [(at, job) for at, job in self.under_way if at > step]
            for job in due:
                self.core.complete_job(job, job.run_on(self.run.store), 0.0)
            if not due:
                return

    def send(self, step: int) -> None:
        """Sends pending messages, one at a time."""
        while True:
            if self.in_flight is not None and self.in_flight[0] <= step:
                self.run.admit(self.in_flight[1])
                self.in_flight = None
            message = self.core.take_message()
            if message is None:
                return
            self.in_flight = step + self.inbox, message


def slow_run(
    models: list[nn.Module],
    latencies: Sequence[tuple[int, ...]],
    merge_steps: int,
    learn: Callable[[int, nn.Module], None] | None = None,
    store: BlobStore | None = None,
    **settings: object,
) -> SteppedRun:
    """Runs learners on different data, over links with different latencies."""
    run = SteppedRun(plain_run(**settings), models[0], store)
    cores = [run.join(name, model) for name, model in zip("abc", models, strict=False)]
    links = [DelayedLink(run, core, *each) for core, each in zip(cores, latencies, strict=True)]
    for step in range(STEPS):
        if run.can_open():
            run.open_round()
        for number, (model, core) in enumerate(zip(models, cores, strict=True)):
            if learn is None:
                train(model, core, seed=step + 1000 * number)
            else:
                learn(number, model)
                core.step(tokens=8, loss=1.0, step_seconds=1.0)
        for link in links:
            link.work(step)
            link.send(step)
        if step % (merge_steps + 1) == merge_steps:
            run.merge()
        for link in links:
            link.work(step)
            link.core.adopt()
    return run


@pytest.fixture(scope="module")
def plain():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        train_plainly(model, optimizer, seed=step)
    return values(model)


def max_difference(ours: dict[str, np.ndarray], theirs: dict[str, np.ndarray]) -> float:
    return max(float(np.abs(array - theirs[name]).max()) for name, array in ours.items())


@pytest.mark.long
@pytest.mark.parametrize(
    ("upload", "download", "inbox", "merge_steps"),
    [*product((0, 1, 3, 10), (0, 1, 3, 10), [0], (0, 3)), *product([1], (0, 3), (1, 2, 7), [0])],
)
def test_carry_equals_plain_training_at_any_latency(upload, download, inbox, merge_steps, plain):
    model = small_model()
    run = slow_run([model], [(upload, download, inbox)], merge_steps, **CARRY)
    assert run.complaints == [] and run.state.step >= 4
    assert max_difference(values(model), plain) < 1e-6


def test_a_copy_is_subtracted_only_when_the_version_that_holds_it_is_adopted():
    fragment = FragmentState(
        newest=2, manifest=manifest(), anchor=Anchor(0, 3, 30), merged_step=8, merged_version=2
    )
    assert (fragment.merged_step_since_anchor(1), fragment.merged_step_since_anchor(2)) == (None, 8)
    adopted = replace(fragment, anchor=Anchor(2, 8, 80))
    assert adopted.merged_step_since_anchor(2) is adopted.merged_step_since_anchor(3) is None


def test_what_was_copied_before_an_overwrite_is_never_subtracted():
    parameters = {"t": torch.ones(2)}
    anchors = Anchors(AdoptionConfig(carry=True), DeviceLink(torch.device("cpu")))
    zero = HostTensors(t=torch.zeros(2))
    anchors.load(parameters, 0, zero)
    parameters["t"] += 1
    anchors.copy(parameters, 0, 4)
    anchors.load(parameters, 0, zero)
    with pytest.raises(KeyError):
        anchors.adopt(parameters, 0, zero, 4)


@pytest.mark.parametrize(("upload", "download"), [(1, 1), (3, 0), (0, 3), (10, 10)])
def test_overwriting_differs_from_plain_training(upload, download, plain):
    model = small_model()
    run = slow_run([model], [(upload, download)], 0)
    assert run.state.step >= 4
    assert max_difference(values(model), plain) > 1e-3


def add_constant(number: int, model: nn.Module) -> None:
    """A step that adds 0.5 * (number + 1) to every parameter."""
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.5 * (number + 1))


@pytest.mark.parametrize("carry", [True, False])
@pytest.mark.parametrize("seconds", [(0, 0), (3, 5), (10, 1)])
def test_a_delta_covers_exactly_the_steps_of_its_offer(seconds, carry):
    models = [small_model() for _ in range(3)]
    latencies = [(0, 0), seconds, (4, 2)]
    merge = {"rule": "mean", "embedding_rule": "mean", "norm_clip": "none"}
    run = slow_run(
        models,
        latencies,
        1,
        add_constant,
        merge={**merge, "staleness_versions_max": 3},
        adoption={"carry": carry},
    )
    late = 0
    for envelope in run.tape:
        message = envelope.event
        if isinstance(message, DeltaOffered):
            a_step = 0.5 * ("abc".index(message.learner) + 1)
            for array in delta_of(run, message).values():
                np.testing.assert_allclose(array, -message.inner_steps * a_step, atol=1e-3)
        if isinstance(message, FragmentMerged):
            late += sum(is_late(run, message, position) for position in message.contributions)
    assert late > 0, "the scenario must merge late offers"
    assert run.complaints == []


def delta_of(run: SteppedRun, message: DeltaOffered) -> dict[str, np.ndarray]:
    key = delta_key(
        "trial",
        message.learner,
        message.incarnation,
        message.fragment,
        message.learner_step,
        message.manifest,
    )
    return dict(read_tensors(run.store, key, message.manifest))


def is_late(run: SteppedRun, merge: FragmentMerged, position: int) -> bool:
    offer = run.tape[position - 1].event
    return isinstance(offer, DeltaOffered) and offer.base_version < merge.version - 1


def verified_run(folder: Path, carry: bool) -> VerificationResult:
    """Three learners whose deltas often come late; the run as `replay verify` sees it."""
    models = [small_model() for _ in range(3)]
    store = open_store((folder / "store").as_uri())
    run = slow_run(
        models, [(2, 3), (1, 4), (6, 1)], 1, add_constant, store, adoption={"carry": carry}
    )
    return verify_run(find_source(run.save_tape(folder / "run.tape"), None), 1, lambda *_: None)


def test_under_carry_no_tokens_are_dropped(tmp_path):
    merged = {}
    for carry in (True, False):
        folder = tmp_path / str(carry)
        folder.mkdir()
        result = verified_run(folder, carry)
        assert result.ok, result.first_difference
        assert len(result.token_accounts) == 6 and result.merges_checked == result.merges > 10
        dropped = sum(row.tokens_by_outcome["dropped"] for row in result.token_accounts)
        merged[carry] = sum(row.tokens_by_outcome["merged"] for row in result.token_accounts)
        assert (dropped == 0) is carry
    assert merged[True] > 1.2 * merged[False]


def test_a_learner_that_carries_heals_by_overwriting_everything(tmp_path):
    steps = 0

    def learn(number: int, model: nn.Module) -> None:
        nonlocal steps
        steps += number
        add_constant(number, model)
        if number == 1 and steps == STEPS // 2:
            with torch.no_grad():
                next(iter(model.parameters())).fill_(float("nan"))

    models = [small_model() for _ in range(2)]
    store = open_store((tmp_path / "store").as_uri())
    run = slow_run(models, [(0, 0), (1, 1)], 1, learn, store, **CARRY)
    healed = run.cores[1].state.healed_step
    assert healed >= STEPS // 2 and run.cores[0].state.healed_step == 0
    assert all(np.isfinite(array).all() for array in values(models[1]).values())
    messages = run.events_of(DeltaOffered)
    ours = [message for message in messages if message.learner == "b"]
    reported = [(each.fragment, each.learner_step) for message in ours for each in message.adopted]
    assert (0, healed) in reported and (1, healed) in reported, "the healing is on the tape"
    after = [message for message in ours if message.learner_step > healed]
    assert after and all(message.learner_step - message.inner_steps >= healed for message in after)
    for message in after:
        for array in delta_of(run, message).values():
            np.testing.assert_allclose(array, -message.inner_steps, atol=1e-3)
    result = verify_run(find_source(run.save_tape(tmp_path / "run.tape"), None), 1, lambda *_: None)
    assert result.ok, result.first_difference
    dropped = {row.learner: row.tokens_by_outcome["dropped"] for row in result.token_accounts}
    assert dropped["b"] > 0 == dropped["a"]
