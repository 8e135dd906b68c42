"""The parts of `up --check` that need no run: the shortening, the uses of names, held results."""

import socket
import subprocess
import sys
from collections import namedtuple
from itertools import pairwise

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from decodiloco.session.check.file_writes import NO_NETWORK
from decodiloco.session.check.held_results import HeldResults
from decodiloco.session.check.shortening import StatedLength, shorten
from decodiloco.session.check.uses import Uses


@pytest.mark.parametrize("accumulation", [1, 3])
@pytest.mark.parametrize("steps", [1, 7, 40, 41, 45, 79, 80, 601, 5000, 600_000])
def test_shortened_steps_rise_from_the_scripts_first_to_its_last(steps, accumulation):
    short, numbering = shorten(StatedLength(None, None, steps * accumulation), accumulation)

    numbers = [*map(numbering.batch, range(short.steps))]

    assert (numbers[0], numbers[-1]) == (0, steps * accumulation - 1)
    assert all(earlier < later for earlier, later in pairwise(numbers))
    assert len(numbers) == min(40, steps) * accumulation


def test_every_tenth_step_has_a_round_number():
    _, numbering = shorten(StatedLength(None, None, 5000), 1)

    assert [numbering.step(step) for step in (9, 10, 20, 30, 40)] == [999, 1000, 2000, 3000, 5000]


@pytest.mark.parametrize(
    ("batches", "epochs", "expected"),
    [(500, 90, (10, [0, 1, 2, 89])), (500, 1, (40, [0])), (20, 2, (20, [0, 1]))],
)
def test_a_loader_keeps_its_first_epochs_and_its_last(batches, epochs, expected):
    loader = DataLoader(range(2 * batches), batch_size=2)

    short, numbering = shorten(StatedLength(loader, epochs, None), 1)

    assert (len([*short.data]), [*map(numbering.epoch, range(short.epochs))]) == expected
    assert len(short.data) == expected[0]


SOURCE = """
def estimate():
    speed = measure()
    return speed
number = saved["number"]
for number, x in enumerate(loader):
    train(number)
    seen += len(x)
    running = 0.9 * running + loss
    if local > 5:
        speed = seen / local
    local += 1
    print(running, speed)
    for group in optimizer.param_groups:
        group["lr"] = rate(step)
    step += 1
    last = validate()
    is_best = last < self.best
    if is_best:
        self.best = last
        save()
"""


def test_a_name_decides_if_it_is_carried_over_and_not_only_reported(tmp_path):
    (tmp_path / "train.py").write_text(SOURCE)

    uses = Uses([tmp_path / "train.py", tmp_path / "missing.py"])

    names = "seen", "running", "local", "step", "last", "best", "number"
    assert [name for name in names if uses.is_carried(name) and uses.matters(name)] == [
        "step",
        "best",
    ]


def test_a_restart_gets_the_first_numbers_of_a_call_in_the_form_of_its_own_result(tmp_path):
    Result = namedtuple("Result", "loss more")

    def result(value):
        return Result(torch.tensor(value), {"top": np.float32(value), "name": str(value)})

    HeldResults(tmp_path / "held").hold("call", result(1.0))
    restarted = HeldResults(tmp_path / "held")

    held = restarted.hold("call", result(2.0))

    assert held == Result(torch.tensor(1.0), {"top": 1.0, "name": "2.0"})
    assert restarted.hold("another call", 3.0) == 3.0


@pytest.mark.long
def test_a_write_is_seen_with_whether_it_has_the_models_weights(tmp_path):
    script = """if True:
        import os, torch
        from decodiloco.session.check.file_writes import watch_writes
        model = torch.nn.Linear(2, 2)
        watch_writes(model, lambda file: print(file.path.name, *file[1:3]))
        torch.save({"model": model.state_dict()}, f="draft")
        os.replace("draft", "last.pt")
        torch.save(torch.ones(2), "other.pt")
        open("log", "a"), open("log")
    """
    command = sys.executable, "-B", "-c", script

    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)

    expected = ["draft False True", "last.pt False True", "other.pt False False", "log True False"]
    assert done.stdout.splitlines() == expected, done.stderr


@pytest.mark.long
def test_last_lines_reach_only_this_machine():
    with socket.create_server(("127.0.0.1", 0)) as server:
        script = f"""if True:
            import socket, sys
            from decodiloco.session.check.file_writes import forbid_uploads
            forbid_uploads()
            socket.create_connection({server.getsockname()}).close()
            sys.audit("socket.connect", None, ("hub.example", 443))  # no connection is made
        """
        done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)

    assert done.stderr.endswith(f"ConnectionRefusedError: {NO_NETWORK}\n")


@pytest.mark.parametrize(
    "expected", [(0, 200, 400, 1000, 1501), (0, 200, 400, 500, 1000), (0, 20, 40, 50, 100)]
)
def test_a_rare_evaluation_is_reached_before_the_last_steps(expected):
    _, numbering = shorten(StatedLength(None, None, expected[-1]), 1)

    assert tuple(map(numbering.step, (0, 10, 20, 30, 40))) == expected
