"""Retention follows a budget in bytes, at the opening, in a live run and in a fork."""

import math
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest
from torch import nn

from decodiloco.config import RetentionConfig, RunConfig
from decodiloco.config.resolving import first_difference, with_values
from decodiloco.errors import ConfigInvalid
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.operate.fork import ForkRequest, ParentRun, fork_run
from decodiloco.operate.set_settings import checked_message
from decodiloco.protocol.horizon import FILE_BYTES
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.protocol.steering import admitted_change
from decodiloco.retention.budget import StoreBudget
from decodiloco.retention.store_size import MB, learner_bytes
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.run.opening import run_opened_event
from decodiloco.store.run.stored_opening import find_opening
from replay.world.case import draw_scenario
from replay.world.world import World
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from streams.errors import UsageError
from tests.support.line_runs import even_layout

GB = 10**9


def budget_of(parameters, learners=1):
    return StoreBudget(RunConfig(name="trial"), even_layout(parameters, 24), learners)


def opened(store, disks=None, **retention):
    """A model of 4 MB, so that 500 merges take gigabytes."""
    run = RunConfig(name="trial", fragments=2, retention=RetentionConfig(**retention))
    model = nn.Sequential(nn.Linear(500, 1000, bias=False), nn.Linear(1000, 500, bias=False))
    for each in model.parameters():
        nn.init.ones_(each)
    return store_opening(run, trained_tensors(model), store, disks)


def peak_of(opening):
    return StoreBudget.of(opening.run, opening.layout).peak_bytes(opening.run.retention)


@pytest.fixture
def disk(monkeypatch):
    usage = SimpleNamespace(total=10**15, free=10**15)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    return usage


def test_a_small_model_gets_20_gb_nearly_all_of_it_for_history():
    fitted = budget_of(10**6).fitted(RetentionConfig())

    assert fitted == RetentionConfig(budget_mb=20_000, keep_merges=72, history_mb=fitted.history_mb)
    assert fitted.history_mb > 19_900


def test_a_billion_parameters_and_two_learners_need_less_than_32_gb():
    budget = budget_of(GB, 2)

    least = budget.fitted(RetentionConfig(budget_mb=32_000))
    usual = budget.fitted(RetentionConfig())

    assert (least.upload_checkpoints, usual.upload_checkpoints) == (False, True)
    assert 7 < budget.history_cycles(least) < 30 < budget.history_cycles(usual)


@pytest.mark.parametrize("learners", [1, 8])
@pytest.mark.parametrize("parameters", [10**6, 82 * 10**6, GB, 70 * GB])
@pytest.mark.parametrize("room", [0, 0.5 * GB, 30 * GB, 1000 * GB, math.inf])
def test_a_default_takes_the_room_or_the_least_that_the_run_needs(parameters, learners, room):
    budget, nothing = budget_of(parameters, learners), RetentionConfig()
    least = MB * budget.least_mb(nothing)

    fitted = budget.fitted(nothing, room)

    assert budget.peak_bytes(fitted) <= MB * fitted.budget_mb
    ample = max(20 * GB, 2 * MB * budget.least_mb(RetentionConfig(upload_checkpoints=True)))
    assert least <= MB * fitted.budget_mb <= max(least, min(room, ample))
    assert 1 <= fitted.keep_merges <= 500 and fitted.checkpoints_kept in (1, 2)


@pytest.mark.parametrize("budget_mb", [80_000, 200_000, 10**7])
def test_a_given_budget_is_used_up(budget_mb):
    budget = budget_of(GB)

    fitted = budget.fitted(RetentionConfig(budget_mb=budget_mb), room_bytes=0)

    one_more = fitted.model_copy(update={"history_mb": fitted.history_mb + 1})
    assert budget.peak_bytes(fitted) <= MB * budget_mb < budget.peak_bytes(one_more)


def test_given_settings_keep_their_meaning():
    budget = budget_of(GB)
    given = RetentionConfig(keep_merges=900, states_mb=50_000, keep_checkpoints=5)

    assert budget.fitted(given, room_bytes=0) == given
    assert budget.fitted(RetentionConfig(keep_merges=0), 0) == RetentionConfig(keep_merges=0)
    assert budget.fitted(RetentionConfig(keep_merges=900)) == RetentionConfig(keep_merges=900)
    assert budget.fitted(RetentionConfig(keep_merges=900), 0).states_mb == 0


def test_a_budget_that_is_too_small_is_refused_with_the_least_before_anything_is_stored():
    store = MemoryStore("budget")
    with pytest.raises(ConfigInvalid, match=r"budget_mb = 9 is too small.* up to 36 "):
        opened(store, budget_mb=9)
    with pytest.raises(ConfigInvalid, match="keeps all"):
        opened(store, budget_mb=10**6, keep_merges=0)

    assert store.keys("trial/") == []
    with pytest.warns(RuntimeWarning, match="no room for checkpoints.*budget_mb = 53"):
        assert opened(store, budget_mb=36).run.retention.keep_merges in (1, 2)


def test_an_opening_fits_the_free_space_beside_the_learners_disks(tmp_path, disk):
    disk.free = 400 * MB

    alone = opened(LocalStore(tmp_path / "alone"))
    shared = opened(LocalStore(tmp_path / "shared"), tmp_path / "disks")

    assert peak_of(alone) <= MB * alone.run.retention.budget_mb == 200 * MB
    assert peak_of(shared) <= 1.01 * (disk.free - learner_bytes(shared.layout)[1]) / 2
    assert first_difference(RunConfig(name="trial"), shared.run) is None


@pytest.mark.parametrize("given", [{}, {"keep_merges": 4}])
def test_a_repeated_opening_is_the_same_whatever_is_free(tmp_path, disk, given):
    disk.free = 400 * MB
    first = opened(store := LocalStore(tmp_path), **given)
    disk.free = 300 * MB

    assert opened(store, **given) == first == find_opening(store, "trial")


def test_an_opener_that_is_overtaken_stores_the_same_opening(tmp_path, disk):
    class Overtaken(LocalStore):
        def put(self, key, parts):
            super().put(key, parts)
            if disk.free == 400 * MB:
                disk.free = 380 * MB
                opened(LocalStore(tmp_path))

    disk.free = 400 * MB

    assert opened(store := Overtaken(tmp_path)) == find_opening(store, "trial")


def test_a_budget_for_a_run_that_kept_everything_counts_two_checkpoints():
    state = initial_state(opened(MemoryStore("all"), keep_merges=0))

    message = checked_message(state, {"retention.budget_mb": 100}, "op", "why")

    values = {each.key: each.value for each in admitted_change(state, message).values}
    assert peak_of(replace(state.opening, run=with_values(state.config, values))) <= 100 * MB


@pytest.mark.filterwarnings("ignore:.*no room for checkpoints")
def test_a_disk_that_is_too_small_is_named_at_the_opening(tmp_path, disk):
    disk.free = 20 * MB
    with pytest.warns(RuntimeWarning, match=r"20.0 MB free, but the store takes up to 3\d.\d MB"):
        opened(LocalStore(tmp_path / "least"))
    with pytest.warns(RuntimeWarning, match="keep less with retention.budget_mb"):
        opened(LocalStore(tmp_path / "given"), keep_merges=100)


@pytest.mark.parametrize("rules", [3, 4])
def test_a_live_run_records_what_follows_from_a_budget(rules):
    state = replace(initial_state(opened(MemoryStore("live"), keep_merges=500)), rules=rules)

    message = checked_message(state, {"retention.budget_mb": 200}, "op", "why")

    values = {each.key: each.value for each in admitted_change(state, message).values}
    assert values.pop("retention.budget_mb", None) == ("200" if rules == 4 else None)
    assert list(values) == ["retention.keep_merges", "retention.states_mb"]
    run = with_values(state.config, values)
    assert 180 * MB < StoreBudget(run, state.layout, 1, rules).peak_bytes(run.retention) <= 2e8
    with pytest.raises(UsageError, match="is too small"):
        checked_message(state, {"retention.budget_mb": 9}, "op", "why")


@pytest.mark.parametrize(
    "given", [{}, {"pins": (2, 4)}, {"states_mb": 0}, {"keep_merges": 20, "states_mb": 0}]
)
def test_a_fork_lowers_an_inherited_budget_to_its_disk_but_no_given_number(tmp_path, disk, given):
    opening = opened(store := LocalStore(tmp_path / "store"), **given)
    here = {"store": store.url, "disk": str(tmp_path / "disk")}
    disk.free = 400 * MB

    event = run_opened_event(opening, store.url, RULES_VERSION)
    first = make_envelope(1, genesis_digest("trial"), 0, "opener", None, 0.0, event)
    request = ForkRequest("next", folder=tmp_path / "next")
    fork_run(
        ParentRun(opening, lambda: [first], store, "trial", here, None), request, lambda *_: None
    )

    fork = find_opening(store, "next")
    assert fork.run.retention.states_mb == 0 or "states_mb" not in given
    if "keep_merges" in given:
        assert fork.run.retention == opening.run.retention
    else:
        assert peak_of(fork) <= MB * fork.run.retention.budget_mb <= 200 * MB < peak_of(opening)


@pytest.mark.parametrize("rules", [5, 6])
def test_a_simulated_run_holds_no_more_than_the_budget_counts(rules):
    scenario = draw_scenario(3, faults=(), merges=40)
    retention = RetentionConfig(keep_merges=7, states_mb=0)
    run = scenario.run.model_copy(update={"retention": retention, "store_every_versions": 2})
    world, sizes = World(replace(scenario, run=run, fork=None, rules=rules)), []
    blobs, put = world.blobs, world.blobs.put

    def counting_put(key, parts):
        put(key, parts)
        if "/report/" in key:
            keys = [x for kind in ("global", "outer") for x in blobs.keys(f"{run.name}/{kind}/")]
            sizes.append(sum(FILE_BYTES + blobs.size(each) for each in keys))

    blobs.put = counting_put
    assert world.play().broken is None
    without_learners = StoreBudget(run, world.opening.layout, 0, rules)
    assert max(sizes) <= without_learners.peak_bytes(retention)


def test_learners_beyond_those_that_the_budget_counts_are_named_with_the_least_for_all():
    run, layout = RunConfig(name="trial"), even_layout(10**9, 24)

    def with_budget(learners, budget_mb):
        fitted = StoreBudget.of(run, layout, learners).fitted(RetentionConfig(budget_mb=budget_mb))
        return run.model_copy(update={"retention": fitted})

    opened = with_budget(1, 80_000)
    warning = StoreBudget.of(opened, layout, 3).overrun()

    assert not StoreBudget.of(opened, layout, 1).overrun()
    assert "with 3 learners" in warning and "budget of 80.0 GB" in warning
    least_mb = int(warning.split()[-3])
    assert not StoreBudget.of(with_budget(3, least_mb), layout, 3).overrun()
