"""The outer rate falls at the end of a run whose inner rate does not."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from decodiloco.config import RunConfig
from decodiloco.config.rate_schedule import learning_rate, outer_cooldown
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.merger.request import decode_order, encode_order
from streams.events import DeltaOffered
from tests.support.learner_cluster import MemoryCluster
from tests.support.merge_orders import digests, isotropic_merge


def run_of(**tables):
    return RunConfig.model_validate({"name": "trial", "end": {"tokens": 1000}, **tables})


@pytest.mark.parametrize(
    ("tokens", "inner_share", "factor"),
    [(0, 1, 1), (800, 1, 1), (900, 1, 0.55), (2000, 1, 0.1), (1000, 0.5, 0.2), (1000, 0, 1)],
)
def test_it_supplies_the_decay_that_the_inner_rate_lacks(tokens, inner_share, factor):
    assert outer_cooldown(run_of(), 0, tokens, inner_share) == factor


@pytest.mark.parametrize("schedule", ["cosine", "linear", "wsd"])
def test_the_runs_own_schedules_need_none(schedule):
    run = run_of(training={"schedule": schedule, "lr": 1.0})

    assert {outer_cooldown(run, 0, n, learning_rate(run, 0, n)) for n in range(1001)} == {1}


@pytest.mark.parametrize(
    "tables", [{"end": {}}, {"training": {"decay_share": 0}}, {"outer": {"method": "nesterov"}}]
)
def test_it_needs_an_end_a_share_and_another_step_than_the_papers(tables):
    assert outer_cooldown(run_of(**tables), 0, 1000, 1.0) == 1


@pytest.mark.parametrize(
    ("joined", "rates", "shares"),
    [
        ({"lr": 0}, [0, 1, 4, 1], [0, 1, 1, 0.25]),
        ({"lr": 4}, [torch.tensor(1.0)], [0.25]),
        ({"lr": 1, "initial_lr": 4}, [1], [0.25]),
        ({"lr": 2, "initial_lr": 1, "max_lr": 8}, [2], [0.25]),
        ({}, [None, float("nan"), float("inf"), torch.ones((), device="meta"), 2], [0, 0, 0, 0, 1]),
    ],
    ids=["warm-up", "resumed by hand", "resumed by a scheduler", "one cycle", "unreadable"],
)
def test_the_inner_rate_is_compared_with_its_peak(joined, rates, shares):
    group = dict(joined)
    watched = InnerRate([SimpleNamespace(param_groups=[{"lr": 0}, group])])
    for rate, share in zip(rates, shares, strict=True):
        group["lr"] = rate
        assert watched.fraction_of_peak() == share


@pytest.mark.parametrize(("rate", "is_cooled"), [(0.01, True), (0.0005, False)])
def test_a_loop_asks_for_it_unless_it_has_lowered_its_rate(rate, is_cooled):
    cluster = MemoryCluster(end={"merges": 40}, training={"decay_share": 0.5})
    with cluster.syncer():
        loop = cluster.join()
        loop.optimizer.param_groups[0]["lr"] = rate
        loop.train_to_end()

    asked = [offer.cooldown for offer in cluster.events_of(DeltaOffered)]
    assert asked[0] == 1 and asked == sorted(asked, reverse=True)
    assert (asked[-1] < 1) == is_cooled
    assert (cluster.events_of(DeltaOffered)[-1].low_rate < 1) != is_cooled


def test_a_merger_multiplies_the_outer_rate_by_it():
    bench, order = isotropic_merge()
    offers = tuple(replace(each, cooldown=0.25) for each in order.contributions)
    cooled = decode_order(encode_order(replace(order, contributions=offers)))
    lowered = replace(order, settings=replace(order.settings, lr=order.settings.lr / 4))

    assert digests(bench.merge(cooled)) == digests(bench.merge(lowered))
