"""A learner's tape does not depend on how its model is sharded.

Training is elementwise here, because a real backward adds in another order under each sharding.
"""

from itertools import product

import pytest
import torch
import torch.distributed as dist

from decodiloco.exact import BLOCK_ELEMENTS
from decodiloco.fragments.part import local_tensor, part_of
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.ranks.tensors import PeerTensors, RootTensors
from decodiloco.learner.ranks.wire import Wire, find_group
from decodiloco.learner.tensors import share
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.host import REAL_HOST
from streams.codec import encode_event
from streams.events import FragmentMerged
from tests.ranks.models import Uneven, digest_of, distribute
from tests.support.cases import sampled
from tests.support.ranks import run_ranks
from tests.support.stepped_run import SteppedRun, memory_disk, plain_run

pytestmark = pytest.mark.long

STEPS = 18
SCALE = 69  # shares then hold whole blocks, and end within others
CODECS = ("fp32", "bf16", "int4", "q4")


def new_model(codec, seed=0):
    return Uneven(seed, SCALE if codec == "q4" else 1).to(
        torch.bfloat16 if codec == "bf16" else torch.float32
    )


def new_run(codec):
    settings = plain_run(
        fragments=3,
        codecs={"delta": codec, "feedback": codec in ("int4", "q4")},
        adoption={"carry": codec in ("bf16", "q4")},
        outer={"lr": 0.7, "momentum": 0.9},
        merge={"norm_clip": "none"},
    )
    return SteppedRun(settings, new_model(codec))


def add_noise(model, step):
    generator = torch.Generator().manual_seed(step)
    for _, tensor in sorted(trained_tensors(model).tensors.items()):
        noise = 0.05 * torch.randn(tensor.shape, generator=generator)
        local_tensor(tensor).add_(noise[part_of(tensor).slices].to(tensor.dtype))


def play(run, model, resume_peers):
    core = run.join("a", model)
    for step in range(STEPS):
        if step == STEPS - 1:
            run.close()
            run.exchange()
        elif run.can_open():
            run.open_round()
        resume_peers(core.tensors, step)
        add_noise(model, step)
        core.step(tokens=8, loss=1.0)
        run.exchange()
        run.merge()
        run.exchange()
    assert core.state.final and core.digest() == run.state.closed.digest
    resume_peers(core.tensors, None)
    return [encode_event(record.event) for record in run.tape]


def play_on_rank(kind, codec):
    run, model, events = new_run(codec), distribute(new_model(codec, seed=1), kind), None
    wire = Wire(find_group("join", "a", model, None, REAL_HOST), REAL_HOST)
    with wire.collective("step", 60):
        if dist.get_rank() == 0:
            run.open_tensors = lambda user: RootTensors(run.opening, user, wire)
            events = play(run, model, RootTensors.resume_peers)
        else:
            user = UserModel(model, (torch.optim.SGD(model.parameters()),))
            peer = PeerTensors(user, wire, run.store, memory_disk)
            while (step := peer.follow()) is not None:
                add_noise(model, step)
            kept = [type(each.result()) for each in peer._handles._values.values()]
            assert set(kept) <= {dict}, "copies and versions are freed"
            assert len(kept) <= 2 * 3 * run.opening.run.codecs.feeds_back, "and old residuals"
    wire.finish()
    return events, digest_of(model, run.opening.run)


def play_all_codecs(kind):
    share.SLAB_ELEMENTS = 3 * BLOCK_ELEMENTS  # so that slabs cut across shares
    return {codec: play_on_rank(kind, codec) for codec in CODECS}


@pytest.mark.parametrize(
    ("kind", "ranks"),
    sampled(
        [*product(("ddp", "fsdp"), (2, 3, 4)), ("hsdp", 4), ("fsdp+tp", 4)],
        ("fsdp", 3),
        ("ddp", 4),
        ("hsdp", 4),
        ("fsdp+tp", 4),
    ),
)
def test_events_are_byte_for_byte_those_of_one_process(kind, ranks):
    results = run_ranks(ranks, play_all_codecs, kind)

    for codec in CODECS:
        run = new_run(codec)
        events = play(run, new_model(codec, seed=1), lambda *_: None)
        assert len(run.events_of(FragmentMerged)) >= 12
        assert results[0][codec][0] == events
        assert [result[codec][1] for result in results] == [run.state.closed.digest] * ranks
