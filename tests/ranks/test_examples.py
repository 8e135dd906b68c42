"""The examples for several ranks, unchanged, with torchrun's variables and a store on loopback."""

import os
import runpy
import socket
import sys

import pytest
import torch.distributed as dist

from streams.events import LearnerLeft, RunClosed
from tests.support.ranks import run_ranks
from tests.tidy.repository import ROOT


def run_script(port, *argv):
    os.environ.update(
        RANK=str(dist.get_rank()),
        WORLD_SIZE=str(dist.get_world_size()),
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT=str(port),
        TORCHELASTIC_USE_AGENT_STORE="True",
        CUDA_VISIBLE_DEVICES="",
    )
    dist.barrier()
    dist.destroy_process_group()
    sys.argv = list(argv)
    return runpy.run_path(argv[0])["session"].finished


@pytest.mark.long
@pytest.mark.parametrize(("example", "ranks"), [("ddp", 2), ("fsdp", 2), ("fsdp_tp", 4)])
def test_an_example_opens_a_run_and_trains_to_its_end(run, example, ranks):
    script = ROOT / "examples" / f"{example}.py"
    run.configure(end={"steps": 3})
    run.start_syncer()
    listener = socket.create_server(("127.0.0.1", 0))
    store = dist.TCPStore(
        *listener.getsockname(), is_master=True, master_listen_fd=listener.detach()
    )

    assert run_ranks(ranks, run_script, store.port, str(script), run.path, "a") == [True] * ranks

    [left], [closed] = run.events_of(LearnerLeft), run.events_of(RunClosed)
    assert left.digest == closed.digest and len(script.read_text().splitlines()) <= 60
