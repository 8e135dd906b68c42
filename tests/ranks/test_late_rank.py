"""A rank that builds its model slowly is named in a warning, and still joins its learner."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist
from structlog.testing import capture_logs

from decodiloco.learner.ranks import wire
from decodiloco.process.host import REAL_HOST
from tests.ranks.models import model_and_optimizer
from tests.support.process_cluster import until
from tests.support.ranks import run_ranks


def meet_after_a_warning():
    wire.RANK_WAIT_LOG_SECONDS = wire.RANKS_JOIN_SECONDS_MAX = 0
    model, _ = model_and_optimizer("ddp")
    with capture_logs() as logs:
        if dist.get_rank():
            dist.barrier()
            return wire.find_group("join", "a", model, None, REAL_HOST).global_ranks
        with ThreadPoolExecutor(1) as pool:
            found = pool.submit(wire.find_group, "join", "a", model, None, REAL_HOST)
            asyncio.run(until(lambda: logs, "a warning"))
            dist.barrier()
    return found.result().global_ranks, [log["reason"].partition(" within")[0] for log in logs]


@pytest.mark.long
def test_ranks_wait_for_a_late_one_beyond_the_warning():
    assert run_ranks(2, meet_after_a_warning) == [((0, 1), ["rank 1 did not call `join`"]), (0, 1)]
