"""TRL's DPO and GRPO trainers as learners: tokens, data, the reference, and kills."""

import json
import math
import signal
from itertools import count
from pathlib import Path

import pytest

from streams.events import DeltaOffered, EvaluationReported, LearnerJoined, LearnerLost, RunClosed
from tests.support import forked
from tests.trainers.observed import Example
from tests.trainers.test_restart import Records

pytestmark = pytest.mark.long
SCRIPT = str(Path(__file__).with_name("trl_script.py"))
BATCH, COMPLETION_MAX = 4, 6
BUFFERED = {"num_train_epochs": 1, "steps_per_generation": 2, "num_iterations": 2, "beta": 0.1}


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    from tests.scripts.sorting import write_base

    folders = [tmp_path_factory.mktemp("base") for _ in range(2)]
    for seed, folder in enumerate(folders):
        write_base(folder, seed, steps=0)
    return [*map(str, folders)]


@pytest.fixture
def start(run, pipe, bases):
    numbers = count()

    def start(method, learner, arguments, **options):
        """Returns a function that waits for the process, and gives its records."""
        folder = run.folder / f"start{next(numbers)}"
        given = {"config": run.path, "base": bases[0], "arguments": arguments} | options
        text = json.dumps({"method": method, "learner": learner} | given)
        process = Example(pipe, folder, 1, SCRIPT, text)

        def records():
            process.wait(-signal.SIGKILL * ("kill_from" in options))
            return Records(map(json.loads, (folder / "records").read_text().splitlines()))

        return records

    yield start
    pipe.send(("kill",))


def begin(run, **settings):
    run.configure(fragments=2, inner_steps=4, gates={}, **settings)
    run.start_syncer()


def prompts_of(records):
    return {tuple(row) for batch in records.steps() for row in batch["rows"]}


def assert_tokens_are(run, records, tokens_of):
    offers = run.events_of(DeltaOffered, learner="a")
    assert offers
    for offer in offers:
        trained = records.steps(0, offer.learner_step)
        is_idle = offer.work is not None and offer.work.is_idle
        idle_steps = offer.learner_step - len(trained) if is_idle else 0  # each may count a token
        assert 0 <= offer.tokens_trained - sum(map(tokens_of, trained)) <= idle_steps


@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"lora": True}, marks=pytest.mark.exhaustive),
        pytest.param({"is_stream": True}, marks=pytest.mark.exhaustive),
    ],
    ids=str,
)
def test_two_learners_of_grpo_share_prompts_and_length_through_a_kill(run, start, options):
    begin(run, learners_min=2)
    arguments = BUFFERED | {"max_steps": 48}
    waits = start("grpo", "a", arguments, **options)
    killed = start("grpo", "b", arguments, kill_from=5, **options)()

    b, a = start("grpo", "b", arguments, **options)(), waits()

    first = Records(a.steps(0, 12))
    assert len(prompts_of(first)) == 12 and not prompts_of(first) & prompts_of(killed)
    assert len({each.steps()[0]["seed"] for each in (a, killed, b)}) == 3
    assert b.steps()[0]["step"] == run.events_of(LearnerJoined)[-1].learner_step > 0
    assert len(prompts_of(Records(b.steps()[:4]))) == 4, "one generation is trained four times"
    assert all(each["is_initial_reference"] for each in a.steps() + b.steps())
    assert_tokens_are(run, a, lambda _: BATCH * COMPLETION_MAX)
    assert 48 <= run.events_of(RunClosed)[0].tokens / (BATCH * COMPLETION_MAX) < 60
    rewards = [x["eval_reward"] for end in a.of("end") + b.of("end") for x in end["logs"][-2:-1]]
    assert -run.events_of(EvaluationReported)[-1].loss in rewards
    assert a.texts() + b.texts() + run.events_of(LearnerLost, reason="quarantined") == []
    assert "verified" in forked.replay("verify", run.path, "--invariants").stdout


def test_two_learners_of_a_distillation_use_all_prompts(run, start):
    begin(run, learners_min=2)
    arguments = {"num_train_epochs": 1, "gradient_accumulation_steps": 2, "eval_strategy": "no"}

    a, b = (wait() for wait in [start("distillation", each, arguments) for each in "ab"])

    assert len(prompts_of(a) | prompts_of(b)) == 48
    assert a.texts() + b.texts() == []


def test_grpo_with_a_config_counts_completions_and_resumes_its_entropy_control(run, start):
    begin(run)
    control = {"use_adaptive_entropy": True, "entropy_target": 9.0, "sync_ref_model": True}
    arguments = BUFFERED | control | {"max_steps": 24}
    killed = start("grpo", "a", arguments, has_config=True, kill_from=5)()
    assert_tokens_are(run, killed, lambda batch: batch["completion_tokens"])

    again = start("grpo", "a", arguments, has_config=True)()

    resumed = again.steps()[0]
    assert resumed["entropy"] == killed.steps(resumed["step"])[0]["entropy"] > 0
    assert ["sync_ref_model" in text for text in again.texts()] == [True]


@pytest.mark.parametrize(
    ("precomputes", "lora"),
    [
        (True, False),
        pytest.param(False, False, marks=pytest.mark.exhaustive),
        pytest.param(False, True, marks=pytest.mark.exhaustive),
    ],
)
def test_dpo_keeps_its_reference_through_a_kill(run, start, bases, precomputes, lora):
    begin(run)
    arguments = {"precompute_ref_log_probs": precomputes, "logging_steps": 1, "learning_rate": 3e-3}
    killed = start("dpo", "a", arguments, lora=lora, kill_from=20)()
    assert_tokens_are(run, killed, lambda batch: batch["tokens"])

    again = start("dpo", "a", arguments, lora=lora)()

    # With the adopted weights as its reference, the first loss would be log 2.
    assert abs(again.of("end")[0]["logs"][0]["loss"] - math.log(2)) > 1e-3
    assert again.steps()[0]["step"] > 0 and again.texts() == []
    assert run.events_of(EvaluationReported)[-1].loss == again.of("end")[0]["logs"][-2]["eval_loss"]
    if not lora:
        other = start("dpo", "b", arguments, base=bases[1])()
        assert ["reference model is not that" in text for text in other.texts()] == [True]
