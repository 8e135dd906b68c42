"""A hivemind peer that sleeps in place of steps. Runs in hivemind's venv until it is killed.

hivemind_learner.py NAME FIRST STEP_SECONDS FOLDER waits|delays. Each step appends to
FOLDER/NAME.steps the monotonic time, the rounds averaged so far, and the seconds spent averaging.
"""

from __future__ import annotations

import sys
import time
from itertools import count
from pathlib import Path
from threading import Event

import torch
from hivemind import DHT, DecentralizedAverager
from hivemind.averaging.allreduce import AllreduceException
from hivemind.averaging.control import StepControl
from hivemind.p2p import P2P
from torch import nn

STEPS_PER_ROUND = 12
WIDTH = 1000  # ten square layers: ten million parameters
LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
ROUND_SECONDS_MAX = 6.0  # over min_matchmaking_time, 5 by default, as it must be; by default None


class BlockingAverager:
    """Averages the parameters in place and waits for it, as `DecentralizedAverager.step` does."""

    def __init__(self, dht: DHT, parameters: list[torch.Tensor]) -> None:
        self._averager = _averager_of(parameters, dht)

    def is_averaged(self) -> bool:
        """Whether a group was found in time."""
        return _is_averaged(self._averager.step(timeout=ROUND_SECONDS_MAX, wait=False))


class DelayedAverager:
    """Averages copies while training goes on, by the delta rule of `TrainingStateAverager`.

    Parameters get what the average has changed when the next round begins: x += mean - copy.
    """

    def __init__(self, dht: DHT, parameters: list[torch.Tensor]) -> None:
        self._parameters = parameters
        self._averager = _averager_of([each.clone() for each in parameters], dht)
        self._copies = [each.clone() for each in parameters]
        self._pending: StepControl | None = None

    def is_averaged(self) -> bool:
        """Applies the previous round and starts the next; returns whether there was a result."""
        taken = self._pending is not None and _is_averaged(self._pending)
        with self._averager.get_tensors() as averaged:
            for live, mean, copy in zip(self._parameters, averaged, self._copies, strict=True):
                if taken:
                    live.add_(torch.sub(mean, copy, out=copy))
                copy.copy_(live)
                mean.copy_(live)
        self._pending = self._averager.step(timeout=ROUND_SECONDS_MAX, wait=False)
        return taken


def main() -> None:
    name, first, step_seconds, folder, mode = sys.argv[1:]
    torch.set_num_threads(1)
    torch.manual_seed(0)
    P2P._UNIX_SOCKET_PREFIX = f"/unix{folder}/"  # a killed peer's sockets would stay in /tmp
    nap = Event()
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(10)))
    inner = torch.optim.SGD(model.parameters(), lr=1e-6)
    dht = _start_dht(Path(folder) / f"{first}.address", is_first=name == first)
    parameters = [each.data for each in model.parameters()]
    averaging = (BlockingAverager if mode == "waits" else DelayedAverager)(dht, parameters)
    averaged = 0
    with (Path(folder) / f"{name}.steps").open("a", buffering=1) as log:
        for step in count(1):
            for parameter in model.parameters():
                parameter.grad = torch.ones_like(parameter)
            nap.wait(float(step_seconds))
            inner.step()
            begun = time.monotonic()
            if step % STEPS_PER_ROUND == 0:
                averaged += averaging.is_averaged()
            ended = time.monotonic()
            print(ended, averaged, ended - begun, file=log)


def _start_dht(address: Path, is_first: bool) -> DHT:
    """The first peer starts the DHT and writes its address to a file for the others."""
    if is_first:
        dht = DHT(host_maddrs=LOOPBACK, start=True)
        written = address.with_suffix(".part")
        written.write_text("\n".join(map(str, dht.get_visible_maddrs())))
        written.rename(address)
        return dht
    while not address.exists():
        time.sleep(0.05)
    return DHT(address.read_text().split(), host_maddrs=LOOPBACK, start=True)


def _averager_of(tensors: list[torch.Tensor], dht: DHT) -> DecentralizedAverager:
    return DecentralizedAverager(tensors, dht, start=True, prefix="bench", target_group_size=2)


def _is_averaged(begun: StepControl) -> bool:
    """Waits for a round; false where no group was found in time, and training goes on alone."""
    try:
        return begun.result() is not None
    except AllreduceException as failure:
        print(f"trains on alone: {failure}", file=sys.stderr)
        return False


if __name__ == "__main__":
    main()
