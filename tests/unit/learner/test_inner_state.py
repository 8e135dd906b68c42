"""Every optimizer continues bit for bit after a restore, and like a new one after a reset."""

from collections import deque
from copy import deepcopy

import pytest
import torch
from torch import nn, optim

from decodiloco.errors import BlobCorrupt, ModelUnfit
from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.store.backends.memory import MemoryStore
from tests.support.checkpoints import captured_arrays, restore_arrays


class Counting(optim.SGD):
    """Counts in its groups and beside the parameters' state, and makes state when constructed."""

    def __init__(self, parameters, lr=0.01):
        super().__init__(parameters, lr=lr)
        self.param_groups[0].update(k=0, ticks=torch.zeros(()))
        self.state["calls"] = 1
        for held in self.param_groups[0]["params"]:
            self.state[held] = {
                "start": held.detach().clone(),
                "sum": torch.full_like(held, 0.1, dtype=torch.float32),
            }

    @torch.no_grad()
    def step(self, closure):
        group = self.param_groups[0]
        group["k"] += 1
        super().step(closure)
        group["ticks"] += 1
        group["late"] = group.get("late", 2) + 1
        self.state["calls"] += 1
        count = group["k"] + group["ticks"] + group["late"] + self.state["calls"]
        for held in group["params"]:
            state = self.state[held]
            state["sum"] += held.grad
            state["nested"] = {1: ("text", None, [state["sum"].sum()])}
            held.add_((state["start"] - held - state["sum"]) / count)


class Wrapper(optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, inner.defaults)
        self.inner = inner

    def step(self, closure):
        self.inner.step(closure)


class Proxy(optim.Optimizer):
    """Like accelerate's, it never calls the constructor of Optimizer."""

    def __init__(self, inner):
        self.inner = inner

    step = property(lambda self: self.inner.step)
    state = property(lambda self: self.inner.state)
    param_groups = property(lambda self: self.inner.param_groups)


def one(kind, **options):
    return lambda held: [kind(held, lr=0.01, **options)]


KINDS = {
    name: one(kind)
    for name, kind in sorted(vars(optim).items())
    if isinstance(kind, type) and issubclass(kind, optim.Optimizer) and kind is not optim.Optimizer
} | {
    "LBFGS": one(optim.LBFGS, max_iter=2),
    "LBFGS with line search": one(optim.LBFGS, max_iter=2, line_search_fn="strong_wolfe"),
    "SparseAdam": lambda held: [optim.SparseAdam(held[:1]), optim.Adam(held[1:])],
    "Sparse SGD": one(optim.SGD, momentum=0.9),
    "SGD with dampening": one(optim.SGD, momentum=0.9, dampening=0.5),
    "Adagrad from 0.3": one(optim.Adagrad, initial_accumulator_value=0.3),
    "fused AMSGrad": one(optim.AdamW, fused=True, amsgrad=True),
    "AdamW and Muon": lambda held: [optim.AdamW(held[:1]), optim.Muon(held[1:])],
    "two on the same parameters": lambda held: [optim.Adam(held, 0.01), optim.Adam(held, 0.02)],
    "counting": one(Counting),
    "wrapper": lambda held: [Wrapper(optim.AdamW(held))],
    "proxy": lambda held: [Proxy(Counting(held))],
}


class Trainer:
    def __init__(self, kind, dtype=torch.float32, like=None):
        torch.manual_seed(0)
        embedding = nn.Embedding(5, 4, sparse=kind.startswith("Sparse"))
        model = nn.Sequential(embedding, nn.Linear(4, 3, bias=False)).to(dtype)
        self.model = deepcopy(like.model) if like else model
        self.named = dict(self.model.named_parameters())
        self.optimizers = KINDS[kind](list(self.named.values()))
        self.state = InnerState(self.optimizers, self.named)

    def loss(self):
        self.model.zero_grad()
        loss = self.model(torch.tensor([0, 3, 3, 1])).square().mean()
        loss.backward()
        return loss.detach()

    def train(self):
        for optimizer in self.optimizers * 3:
            optimizer.step(self.loss)
        return [held.tolist() for held in self.named.values()]

    def moments(self):
        arrays = captured_arrays(self.state)
        return {name: arrays[name].tobytes() for name in arrays if not name.startswith("random/")}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", KINDS)
def test_training_continues_bit_for_bit_after_two_restarts(kind, dtype):
    first = restarted = Trainer(kind, dtype)
    first.train()

    for _ in range(2):
        arrays, restarted = captured_arrays(restarted.state), Trainer(kind, like=first)
        restore_arrays(restarted.state, arrays)

    assert restarted.train() == first.train()
    assert restarted.moments() == first.moments()


@pytest.mark.parametrize("kind", KINDS)
def test_a_reset_optimizer_steps_like_a_new_one_also_in_a_second_session(kind):
    healed = Trainer(kind)
    healed.train()
    new = Trainer(kind, like=healed)

    InnerState(healed.optimizers, healed.named).reset()

    assert healed.train() == new.train()


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "SGD with dampening"])
def test_a_reset_after_a_skipped_step_is_complete(kind):
    """A step that a scaler skips looks like a graph's replay, which dampens even its first step."""
    healed = Trainer(kind)
    healed.train()
    healed.state.after_step()
    healed.state.after_step()

    healed.state.reset()

    assert Trainer(kind, like=healed).train() == healed.train()


@pytest.mark.parametrize("kind", ["AdamW", "counting"])
def test_hyperparameters_are_left_to_the_user(kind):
    first, second = Trainer(kind), Trainer(kind)
    for rate in (0.01, 0.02):
        first.optimizers[0].param_groups[0].update(lr=rate, lr_scale=rate)
        first.train()
    group = second.optimizers[0].param_groups[0]
    group.update(lr=0.5, lr_scale=3)

    restore_arrays(second.state, captured_arrays(first.state))
    second.state.reset()

    assert second.optimizers[0].param_groups[0] is group
    assert (group["lr"], group["lr_scale"]) == (0.5, 3)


@pytest.mark.parametrize(
    "writer, reader, reason",
    [
        ("Adam", "AdamW", "^moments of another kind of optimizer$"),
        ("AdamW and Muon", "AdamW", "^moments of another kind of optimizer$"),
        ("AdamW", "fused AMSGrad", "no max_exp_avg_sq, which amsgrad needs"),
    ],
)
def test_state_of_other_optimizers_is_refused(writer, reader, reason):
    first = Trainer(writer)
    first.train()
    with pytest.raises(BlobCorrupt, match=reason):
        restore_arrays(Trainer(reader).state, captured_arrays(first.state))


def test_moments_of_float32_masters_can_be_borrowed_without_masters():
    first, second = Trainer("AdamW"), Trainer("AdamW", torch.bfloat16)
    first.train()

    restore_arrays(second.state, captured_arrays(first.state), is_own=False)
    second.train()

    assert [float(state["step"]) for state in second.optimizers[0].state.values()] == [6, 6]


@pytest.mark.parametrize("kind", ["AdamW", "counting"])
def test_a_foreign_object_that_appears_later_costs_only_its_parameters_state(kind):
    first, second = Trainer(kind), Trainer(kind)
    first.train()
    expected = second.moments() | {k: v for k, v in first.moments().items() if "0.weight" not in k}
    first.optimizers[0].state[first.named["0.weight"]]["window"] = deque()

    with pytest.warns(RuntimeWarning, match="weight/window is a deque") as warned:
        first.state.capture()
        arrays = captured_arrays(first.state)
    with pytest.warns(RuntimeWarning, match="restored checkpoint is incomplete.* is a deque"):
        restore_arrays(second.state, arrays)

    assert len(warned) == 1
    assert second.moments() | {"notes": b""} == expected | {"notes": b""}
    second.train()


def test_what_cannot_be_restored_is_refused_by_name():
    class Hiding(optim.SGD):
        def state_dict(self):
            return super().state_dict() | {"scaler": 1}

    held, other = nn.Parameter(torch.ones(2)), nn.Parameter(torch.ones(2))
    queueing = optim.SGD([held])
    queueing.state[held]["history"] = deque()
    refused = {
        "SGD cannot be checkpointed: its weight/history is a deque": queueing,
        "Hiding cannot be checkpointed: its state_dict has 'scaler'": Hiding([held]),
        "none of the model's parameters is held by AdamW": optim.AdamW([other]),
        "LBFGS keeps its state with its first parameter": optim.LBFGS([other, held]),
        "NoneType is not an optimizer": None,
    }
    for reason, optimizer in refused.items():
        with pytest.raises(ModelUnfit, match=reason):
            InnerState([optimizer], {"weight": held})


@pytest.mark.parametrize("kind", KINDS)
def test_a_capture_beside_training_has_the_state_of_its_own_step(kind):
    trainer, store = Trainer(kind), MemoryStore("checkpoints")
    trainer.train()
    trainer.state.after_step()
    expected = trainer.state.capture().store(store, lambda _: "now", {})

    captured = trainer.state.capture()
    trainer.train()

    assert captured.store(store, lambda _: "later", {}) == expected


GRAPHED = sorted(KINDS.keys() & vars(optim).keys() - {"LBFGS", "SparseAdam"})


def addresses(trainer):
    fields = [each for optimizer in trainer.optimizers for each in optimizer.state.values()]
    return [id(value) for each in fields for _, value in sorted(each.items())]


@pytest.mark.parametrize("kind", GRAPHED)
def test_restore_and_reset_keep_the_tensors_that_a_cuda_graph_has_captured(kind):
    first, warmed = Trainer(kind), Trainer(kind)
    first.train(), first.train(), warmed.train()
    held, before = [dict(each) for each in warmed.optimizers[0].state.values()], addresses(warmed)

    restore_arrays(warmed.state, captured_arrays(first.state))
    restored = warmed.moments()
    warmed.state.after_step()
    warmed.state.after_step()  # a replay calls no hook
    warmed.state.reset()

    assert restored == first.moments()
    assert addresses(warmed) == before and len(held) == len(warmed.optimizers[0].state)
    assert Trainer(kind, like=warmed).train() == warmed.train()
