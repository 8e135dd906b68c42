"""Gradients below Adam's epsilon, as of GRPO without an advantage, are no reference for work."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

from decodiloco.learner.inner_rate import InnerRate
from streams.events import DeltaOffered, FragmentMerged, MergeAbandoned
from tests.support.learner_cluster import MemoryCluster, TrainingLoop


def join(cluster, learner, gradient):
    """A loop whose gradients are noise of the size that `gradient` returns."""
    loop, draws = cluster.join(learner), torch.Generator().manual_seed(ord(learner))

    def replace_gradients(*_):
        for each in loop.model.parameters():
            each.grad = gradient() * torch.randn(each.shape, generator=draws)

    loop.optimizer.param_groups[0]["weight_decay"] = 0.0
    loop.optimizer.register_step_pre_hook(replace_gradients)
    return loop


def left_out(cluster):
    merges = cluster.events_of(FragmentMerged, MergeAbandoned)
    return [each.reason for merge in merges for each in merge.left_out]


@pytest.mark.parametrize("faint", [1e-11, 1e-12])
@pytest.mark.parametrize("merges_before", [1, 6, 20])
def test_work_after_faint_gradients_is_merged(faint, merges_before):
    cluster = MemoryCluster(end={"merges": merges_before + 12})

    def gradient():
        return faint if len(cluster.events_of(FragmentMerged)) < merges_before else 1.0

    with cluster.syncer():
        join(cluster, "a", gradient).train_to_end()

    offers = cluster.events_of(DeltaOffered)
    assert left_out(cluster) == []
    assert offers[0].low_rate < 0.02 and offers[-1].low_rate == 1


def test_work_beside_faint_gradients_is_merged():
    cluster = MemoryCluster(end={"merges": 12}, learners_min=2, quorum=2)
    with cluster.syncer():
        loops = [join(cluster, "a", lambda: 1e-11), join(cluster, "b", lambda: 1.0)]
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(TrainingLoop.train_to_end, loops))

    assert left_out(cluster) == []


def test_a_thousandfold_step_after_faint_gradients_is_left_out():
    cluster = MemoryCluster()
    with cluster.syncer():
        loop = join(cluster, "a", lambda: 1e-11)
        with loop.session:
            loop.train_until(lambda: len(cluster.events_of(FragmentMerged)) >= 20)
            for each in loop.model.parameters():
                each.detach().add_(1000 * 0.01)
            loop.train_until(lambda: left_out(cluster))

    assert left_out(cluster)[0].startswith("extreme norm")


@pytest.mark.parametrize(
    ("groups", "rate"),
    [
        ([{"lr": 1e-4, "betas": ()}, {"lr": 1e-3, "betas": ()}], 1e-3),
        ([{"lr": 0.02, "momentum": 0.95}, {"lr": 1e-3, "betas": ()}], 1e-3),
        ([{"lr": 0.01, "momentum": 0.9}], 0),
        ([{"lr": 1.0, "betas": ()}], 0),
    ],
    ids=["two rates", "beside Muon", "SGD", "Prodigy"],
)
def test_only_adams_rate_says_how_far_a_step_moves(groups, rate):
    assert InnerRate([SimpleNamespace(param_groups=groups)]).of_adam == rate
