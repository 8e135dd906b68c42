"""Dealing, length, schedules, output, GPUs and folders of a script, without a run."""

import warnings
from functools import partial, reduce
from itertools import accumulate, cycle, islice
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import decodiloco
from decodiloco.launch.config import to_toml
from decodiloco.launch.logs import ScriptOutput
from decodiloco.launch.placement import share_gpus
from decodiloco.launch.run_name import script_tables
from decodiloco.session.data.data_order import DataShard, ShardedBatches, sharded_order
from decodiloco.session.data.length import measure_data, tokens_in
from decodiloco.session.loops.released import RoundNumbers
from decodiloco.session.machine import events
from decodiloco.session.machine.fold import begin, fold
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.optimizer.schedules import FollowedSchedule
from streams.errors import UsageError
from tests.scripts.ordinary import CHANGED_LINES, diffs_in, ordinary_script


def sgd():
    return torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 1.0)


def coverage(taken, learners):
    total = sum(taken)
    return len(
        {x for slot, n in enumerate(taken) for x in sharded_order(slot, learners, total)[:n]}
    )


@given(st.integers(1, 200), st.integers(0, 200), st.sampled_from([1, 2]))
def test_two_learners_of_any_speeds_see_all_of_an_epoch_but_a_batch(fast, slow, learners):
    assert coverage([fast, slow], learners) >= fast + slow - 1


def test_equal_learners_see_all_of_an_epoch_if_the_run_began_with_them():
    assert [coverage([100] * count, count) for count in (3, 5, 8)] == [300, 500, 800]
    assert coverage([100] * 3, 1) == 250


def test_dealt_batches_resume_at_their_cursor_and_follow_the_run_into_its_next_pass():
    loader, passes = DataLoader(range(40), 2, shuffle=True), [0]
    deal = DataShard(1, 2, lambda: passes[0])
    batches = ShardedBatches(loader, deal, None)
    next(batches)
    resumed = ShardedBatches(loader, deal, batches.cursor)

    assert next(resumed).tolist() == next(batches).tolist()
    passes[0] = 2
    assert next(resumed).tolist() == next(ShardedBatches(loader, deal, None)).tolist()
    assert resumed.cursor[:2] == (2, 1)


@pytest.mark.parametrize("make_loader", [list, lambda rows: DataLoader(rows, 1)])
def test_the_repeats_of_a_batch_go_to_one_learner_also_after_a_restart(make_loader):
    loader = make_loader([number for number in range(8) for _ in range(3)])
    a, b = (ShardedBatches(loader, DataShard(slot, 2, int, repeats=3), None) for slot in range(2))

    taken = [*islice(a, 12), *islice(b, 6)]
    taken += islice(ShardedBatches(loader, DataShard(1, 2, int, repeats=3), b.cursor), 6)

    numbers = [int(each) for each in taken]
    assert numbers[::3] == numbers[1::3] == numbers[2::3]
    assert sorted(numbers[::3]) == [*range(8)]


def test_a_stream_is_dealt_in_turn_and_a_further_learner_is_warned():
    dealt = [[*islice(ShardedBatches(range(8), DataShard(n, 2, int), None), 4)] for n in range(2)]

    assert dealt == [[0, 2, 4, 6], [1, 3, 5, 7]]
    with pytest.warns(RuntimeWarning, match="may repeat their batches"):
        ShardedBatches(range(8), DataShard(2, 2, int), None)


def test_the_length_is_exact_for_equal_samples_and_close_for_padded_ones():
    def pad(lengths):
        return torch.zeros(len(lengths), max(lengths), dtype=torch.long)

    padded = DataLoader([1 + n * n % 97 for n in range(8000)], 4, shuffle=True, collate_fn=pad)

    assert measure_data(DataLoader(torch.zeros(1001, 3), 10), tokens_in).tokens == 1001
    assert measure_data(padded, tokens_in).tokens == pytest.approx(
        sum(map(tokens_in, padded)), 0.03
    )


SCHEDULERS = {
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 1.0, 100),
    "cosine": lambda o: lr_scheduler.CosineAnnealingLR(o, 100),
    "warm-up, then steps": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o, 0.1, total_iters=10), lr_scheduler.StepLR(o, 20)], [10]
    ),
}


@pytest.mark.parametrize("name", SCHEDULERS)
@pytest.mark.parametrize("accumulated", [1, 4])
def test_a_schedule_has_the_rate_of_the_script_alone_wherever_the_run_is(name, accumulated):
    def rates(places, follows):
        scheduler = SCHEDULERS[name](optimizer := sgd())
        schedule = FollowedSchedule(scheduler)
        for place in places:
            for batch in range(accumulated):
                schedule.follow(place / 100)
                if batch == accumulated - 1:
                    yield optimizer.param_groups[0]["lr"]
                    optimizer.step()
                    scheduler.step()
                if follows:
                    schedule.observe(100 * accumulated, place / 100)
            schedule.begin_epoch(place + 1)  # however short they are

    alone = [*rates(range(100), False)]
    places = [0, 1, 5, 40, 80, 30, 60, 99, 100, 100, 100]  # with a later end, and the last merges

    assert [*rates(places, True)] == pytest.approx([alone[min(99, each)] for each in places])


def test_a_schedule_by_epochs_makes_up_for_those_that_a_learner_has_missed():
    scheduler = lr_scheduler.StepLR(sgd(), 1, 0.5)

    (schedule := FollowedSchedule(scheduler)).begin_epoch(3)

    assert scheduler.get_last_lr() == [0.125]
    scheduler.step()
    schedule.begin_epoch(2)  # the run was extended
    assert scheduler.get_last_lr() == [0.25]


@pytest.mark.parametrize(("stepped", "count"), [(range(100), 100), (range(100, 400), 298)])
def test_a_schedule_follows_only_while_the_script_steps_it(stepped, count):
    schedule = FollowedSchedule(scheduler := lr_scheduler.LambdaLR(sgd(), lambda step: step))
    scheduler.optimizer.step()

    with pytest.warns(RuntimeWarning, match="only some of the time"):
        for place in range(0, 400, 2):
            schedule.follow(place / 400)
            if place in stepped:
                scheduler.step()
            schedule.observe(400, (place + 1) / 400)

    assert scheduler.last_epoch == count


@given(st.lists(st.integers(0, 16), min_size=1, max_size=9).filter(any))
def test_step_numbers_rise_and_keep_each_fiftieth_with_the_one_before(strides):
    places = accumulate(cycle([*strides, len(strides) + 1]))
    run = partial(events.RunView, learners=2, stripe=(0, 0.5), reports=2)
    position = begin(ScriptLength(1000, batch_tokens=1, draws_batches=True), run())
    rounded, numbers = RoundNumbers(is_split=False), []
    with warnings.catch_warnings(action="ignore"):
        while not position.is_over:
            position = fold(position, events.Marked(rounded.periods(position, uses_every=False)))
            numbers.append(rounded.at(position, uses_every=False))
            heard = events.RunHeard(run(progress=min(1, next(places) / 1000)))
            step = events.BatchTaken(), events.Grouped(1), events.Stepped(), heard
            position = reduce(fold, step, position)

    assert numbers == sorted({*numbers})
    assert {*range(0, 1000, 50), *range(49, 1000, 50)} <= {*numbers}


@pytest.mark.parametrize(
    ("length", "message"),
    [
        ({}, "this script names no run"),
        ({"epochs": 3}, "state the length as"),
        ({"steps": "3", "tokens_per_step": 1}, "steps must be a number above 0"),
    ],
)
def test_a_wrong_join_says_what_to_give(length, message):
    with pytest.raises(UsageError, match=message):
        decodiloco.join(model=torch.nn.Linear(1, 1), optimizer=sgd(), **length)


@pytest.mark.parametrize(
    ("length", "message"),
    [
        ({"data": [], "epochs": 3}, "has no batch"),
        ({"data": iter([1]), "epochs": 3}, "can be read only once"),
        ({"data": [1], "epochs": 0}, "epochs must be a number above 0"),
    ],
)
def test_a_run_refuses_data_that_it_cannot_divide(length, message):
    with pytest.raises(UsageError, match=message):
        decodiloco.join("run.toml", model=torch.nn.Linear(1, 1), optimizer=sgd(), **length)


def test_output_is_shown_in_whole_lines_and_a_bar_now_and_then(tmp_path):
    log = tmp_path / "log"
    log.write_bytes(b"an earlier start\n")
    output = ScriptOutput(log, shows_info=False)

    def after(payload, seconds, has_ended=False):
        log.write_bytes(log.read_bytes() + payload)
        return [*output.new_lines(seconds, has_ended)]

    entry = b'{"timestamp":"t","level":"%s","event":"e","part":"learner","why":1}\n'
    assert after(b"\x1b[31mred\x1b[0m\r\nha", 100) == ["red"]
    assert after(b"lf\n\r1/9\r2/9", 101) == ["half", "2/9"]
    assert after(b"\r3/9", 102) == []
    assert after(entry % b"info" + entry % b"warning", 103) == ["decodiloco warning: e, why: 1"]
    assert after(b'{"timestamp": 1}', 104, True) == ['{"timestamp": 1}']


def test_our_python_warnings_are_shown_without_their_source_and_others_as_they_are(tmp_path):
    output = ScriptOutput(log := tmp_path / "log", shows_info=False)
    ours = "a.py:1: RuntimeWarning: decodiloco: slow"
    others = ["b.py:2: RuntimeWarning: overflow", "  x = exp(y)"]

    log.write_text("\n".join([ours, "  warn(", ours, *others]))

    assert [*output.new_lines(0, True)] == [*["decodiloco warning: slow"] * 2, *others]


PIECES = [
    b"\n",
    b"\r",
    b"\x1b[",
    b'{"timestamp":1',
    b',"part":1',
    b',"level":[]',
    b',"event":0',
    b"}",
]


@given(st.lists(st.sampled_from(PIECES) | st.binary(max_size=4), max_size=20))
def test_any_output_becomes_printable_lines(tmp_path_factory, pieces):
    log = tmp_path_factory.getbasetemp() / "any.log"
    log.unlink(missing_ok=True)
    output = ScriptOutput(log, shows_info=True)
    log.write_bytes(b"".join(pieces))

    assert not {"\x1b", "\r", "\n"} & {*"".join(output.new_lines(0, True))}


def test_gpus_are_shared_equally():
    notes = []

    assert share_gpus([*"01234"], 2, notes.append) == ["0,1", "2,3"]
    assert share_gpus(["6", "GPU-ab"], 3, notes.append) == ["6", "GPU-ab", "6"]
    assert notes[0].endswith("1 stay idle") and notes[2].endswith("use --learners 2")


def test_only_the_same_command_continues_a_run_and_only_an_unfinished_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def name(*more):
        return script_tables(["python", "src/My_Train.py", *more], None)["run"]["name"]

    (folder := Path("runs", name())).mkdir(parents=True)
    (folder / "command.txt").write_text("python src/My_Train.py\n")
    (folder / "processes.json").write_text("[]")

    assert (name(), name("--lr", "1")) == ("my-train", "my-train-2")
    (folder / "summary.json").write_text('{"run": "my-train"}')
    assert name() == "my-train-2"


def test_a_fork_keeps_its_settings_when_its_folder_is_given_as_dir(tmp_path):
    run, here = {"name": "longer", "end": {"tokens": 9}}, {"store": "store", "fork_of": "first"}
    (tmp_path / "run.toml").write_text(to_toml({"run": run, "here": here}))

    assert script_tables(["python", "train.py"], tmp_path) == {"run": run, "here": here}


def test_the_documented_diffs_are_all_that_the_examples_change():
    diffs = diffs_in("docs/tutorial/your-script.md")

    assert diffs_in("README.md") == diffs[:1]
    assert [sum(x.startswith("+") for x in each) for each in diffs] == [*CHANGED_LINES.values()]
    for name in CHANGED_LINES:
        assert not any(
            word in ordinary_script(name) for word in ("decodiloco", "session", "Learner")
        )


@pytest.mark.parametrize(
    ("dtype", "count", "counts_samples"),
    [
        (torch.float32, tokens_in, True),
        (torch.int64, tokens_in, False),
        (torch.float32, len, False),
    ],
)
def test_only_batches_without_token_ids_or_a_counter_count_samples(dtype, count, counts_samples):
    loader = DataLoader(torch.zeros(20, 3, dtype=dtype), 10)

    assert measure_data(loader, count).counts_samples == counts_samples
