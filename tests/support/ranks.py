"""Runs a function in the ranks of a gloo group on loopback. Ranks are forks, so they start fast."""

import os
import tempfile
import time
import traceback
from collections import Counter
from contextlib import contextmanager
from multiprocessing.connection import wait
from typing import ClassVar

import torch
import torch.distributed as dist

from decodiloco.learner.ranks.wire import Channel, Wire
from tests.support.forked import CONTEXT
from tests.support.pace import pace_steps

SECONDS_MAX = 120


class CountingWire(Wire):
    """Counts the bytes of deltas and versions, with the frames of their requests."""

    moved: ClassVar[Counter[str]] = Counter()

    def _transfer(self, channel, verb, tensors):
        if channel in (Channel.DELTAS, Channel.VERSIONS):
            self.moved[verb] += sum(each.nbytes for each in tensors.values())
        super()._transfer(channel, verb, tensors)


class Ranks:
    """Running ranks. `function` must be importable, and return plain values or numpy arrays."""

    def __init__(self, count, folder, function, arguments):
        self.processes, self._pipes = [], []
        for rank in range(count):
            ours, theirs = CONTEXT.Pipe(duplex=False)
            process = CONTEXT.Process(
                target=_main,
                args=(rank, count, folder, theirs, function, arguments, dict(os.environ)),
                daemon=True,
            )
            process.start()
            theirs.close()
            self.processes.append(process)
            self._pipes.append(ours)

    def result(self, rank, seconds=SECONDS_MAX):
        assert self._pipes[rank].poll(seconds), f"rank {rank} did not return"
        error, value = self._pipes[rank].recv()
        assert not error, f"rank {rank} failed:\n{error}"
        return value

    def first_result(self, *ranks):
        ready = wait([self._pipes[rank] for rank in ranks], SECONDS_MAX)
        assert ready, f"none of the ranks {ranks} returned"
        return self.result(self._pipes.index(ready[0]))

    def results(self):
        return [self.result(rank) for rank in range(len(self.processes))]


@contextmanager
def started_ranks(count, function, *arguments):
    with tempfile.TemporaryDirectory() as folder:
        ranks = Ranks(count, folder, function, arguments)
        try:
            yield ranks
        finally:
            for process in ranks.processes:
                process.kill()
            for process in ranks.processes:
                process.join()


def run_ranks(count, function, *arguments):
    """What `function(*arguments)` returned on each rank."""
    with started_ranks(count, function, *arguments) as ranks:
        return ranks.results()


def _main(rank, count, folder, pipe, function, arguments, environment):
    torch.set_num_threads(1)
    os.environ.update(environment, GLOO_SOCKET_IFNAME="lo", LOCAL_RANK=str(rank))
    pace_steps()
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=count)
    try:
        pipe.send(("", function(*arguments)))
    except BaseException:
        traceback.print_exc()
        pipe.send((traceback.format_exc(), None))
    else:
        time.sleep(SECONDS_MAX)  # the others may still need this rank's sockets
