"""What users do to their models: wrappers, replaced parameters, master weights, hooks."""

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import decodiloco
from decodiloco.errors import ModelUnfit
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.step_hook import LossReader
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.user_model import ParameterGuard, UserModel, as_optimizers
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from streams.errors import UsageError
from streams.events import LearnerLeft
from tests.support.copies import host_tensors
from tests.support.learner_cluster import MemoryCluster
from tests.support.stepped_run import plain_run, small_model, train_plainly


class MasterAdamW(torch.optim.AdamW):
    """Steps float32 copies and writes them back, as Megatron and apex do."""

    def __init__(self, parameters):
        self.masters = {each: each.detach().float().clone() for each in parameters}
        super().__init__(self.masters.values(), lr=0.01)

    @torch.no_grad()
    def step(self):
        for parameter, master in self.masters.items():
            master.grad, parameter.grad = parameter.grad.float(), None
        super().step()
        for parameter, master in self.masters.items():
            parameter.copy_(master)


class HiddenMasters(torch.optim.SGD):
    """Holds the parameters in its groups, as a fused optimizer with master weights does."""

    def __init__(self, parameters):
        inner = MasterAdamW(parameters)
        super().__init__(inner.masters)
        self.masters, self.step = inner.masters, inner.step


def opening_of(model, unwrap=True):
    return store_opening(plain_run(fragments=1), trained_tensors(model, unwrap), MemoryStore("m"))


def train_across_an_adoption(model, optimizer, **arguments):
    """Adopts 5.0 everywhere, and returns how far the next step leaves the parameters from it."""
    tensors = LearnerTensors(opening_of(model), UserModel(model, (optimizer,), **arguments))
    train_plainly(model, optimizer, 0)
    version = {name: torch.full(p.shape, 5.0).numpy() for name, p in model.named_parameters()}
    tensors.adopt(0, Handle(host_tensors(version)), None, overwrite=False)
    train_plainly(model, optimizer, 1)
    tensors.check()
    return max((parameter - 5).abs().max().item() for parameter in model.parameters())


def test_masters_that_undo_an_adoption_are_named():
    model = small_model(dtype=torch.bfloat16)
    with pytest.raises(ModelUnfit, match=r"0.weight with its own copy, HiddenMasters\.masters"):
        train_across_an_adoption(model, HiddenMasters(model.parameters()))


@pytest.mark.parametrize("way", ["masters", "on_adopt"])
def test_masters_adopt_too(way):
    def update(parameters):
        for parameter in parameters.values():
            optimizer.masters[parameter].copy_(parameter)

    model = small_model(dtype=torch.bfloat16)
    optimizer = HiddenMasters(model.parameters())
    given = optimizer.masters if way == "masters" else update
    assert train_across_an_adoption(model, optimizer, **{way: given}) < 0.1


class MastersInState(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["master"] = parameter.detach().float().clone()

    @torch.no_grad()
    def step(self):
        for parameter, fields in self.state.items():
            parameter.copy_(fields["master"])


@pytest.mark.parametrize("way", ["masters", "on_adopt"])
@pytest.mark.parametrize("event", ["restore", "heal"])
def test_masters_in_the_state_follow_the_run_after_that_state_is_replaced(way, event):
    def update(parameters):
        for parameter in parameters.values():
            optimizer.state[parameter]["master"].copy_(parameter)

    def adopt(value):
        version = {name: torch.full(p.shape, value).numpy() for name, p in model.named_parameters()}
        tensors.adopt(0, Handle(host_tensors(version)), None, overwrite=True)

    def values_after_a_step():
        optimizer.step()
        return set(nn.utils.parameters_to_vector(model.parameters()).tolist())

    model, store = small_model(dtype=torch.bfloat16), MemoryStore("checkpoints")
    optimizer = MastersInState(model.parameters())
    masters = {parameter: fields["master"] for parameter, fields in optimizer.state.items()}
    user = UserModel(model, (optimizer,), **{way: masters if way == "masters" else update})
    tensors = LearnerTensors(opening_of(model), user)
    manifest = tensors.capture().value.store(store, lambda _: f"run/{way}-{event}", {})
    adopt(5.0)

    if event == "restore":
        tensors.restore(tensors.read_checkpoint(store, [(f"run/{way}-{event}", manifest)], True))
    else:
        tensors.reset_optimizers()

    assert values_after_a_step() == {5.0}
    adopt(7.0)
    assert values_after_a_step() == {7.0}


def test_a_copy_that_only_follows_the_parameter_is_no_master():
    class Averaging(torch.optim.ASGD):
        """Its `ax` equals the parameter after each step."""

    model = small_model()
    assert train_across_an_adoption(model, Averaging(model.parameters(), lr=1e-5)) < 0.1


def test_a_session_with_masters_restores_their_state():
    def join():
        model = small_model(1)
        optimizer = MasterAdamW(model.parameters())
        arguments = cluster.config, "a", model, optimizer, cluster.backends
        return model, optimizer, decodiloco.join(*arguments, masters=optimizer.masters)

    cluster = MemoryCluster()
    with cluster.syncer():
        model, first, session = join()
        with session:
            while session.clock.step < 2:
                session.step(8, train_plainly(model, first, 0))
        _, second, session = join()
        session.leave()

    assert len(first.state) == 5
    states = first.state_dict()["state"], second.state_dict()["state"]
    torch.testing.assert_close(*states, rtol=0, atol=0)


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model.load_state_dict(small_model().state_dict(), assign=True),
        lambda model: model.__setitem__(0, nn.Embedding(7, 4)),
        lambda model: setattr(model[0].weight, "data", torch.zeros(9, 4)),
        lambda model: model.bfloat16(),
    ],
)
def test_replaced_resized_and_converted_parameters_are_named(change):
    model = small_model()
    guard = ParameterGuard(model, trained_tensors(model).tensors)
    model[1] = checkpoint_wrapper(model[1])
    guard.check()

    change(model)

    with pytest.raises(ModelUnfit, match=r"parameter 0.weight .* after the join"):
        guard.check()


def test_a_replaced_parameter_ends_the_session(cluster):
    loop = cluster.join()
    loop.model[0] = nn.Embedding(7, 4)
    with pytest.raises(ModelUnfit):
        loop.train()
    assert [left.reason for left in cluster.events_of(LearnerLeft)] == ["failed"]


def test_wrappers_do_not_change_names_except_in_runs_that_were_opened_with_them():
    model = nn.ModuleDict({"module": checkpoint_wrapper(nn.Linear(2, 2, bias=False))})
    user = UserModel(torch.compile(nn.DataParallel(model), backend="eager"), ())

    assert list(user.parameters_in(opening_of(model))) == ["module.weight"]
    older = opening_of(user.module, unwrap=False)
    assert list(user.parameters_in(older)) == ["module.module._checkpoint_wrapped_module.weight"]


def test_zero_3_and_megatron_are_refused_by_the_marks_that_they_leave():
    model = small_model()
    model[0].weight.ds_id = 0
    with pytest.raises(ModelUnfit, match="ZeRO-3"):
        trained_tensors(model)
    marks = {"__module__": "megatron.core.distributed", "bucket_groups": ()}
    with pytest.raises(ModelUnfit, match="Megatron"):
        trained_tensors(type("DistributedDataParallel", (nn.Sequential,), marks)(small_model()))


@pytest.mark.parametrize("given", [None, [], "adamw"])
def test_what_is_no_optimizer_is_refused(given):
    with pytest.raises(UsageError, match="pass a torch optimizer"):
        as_optimizers(given)


def test_an_asynchronous_loss_is_reported_one_step_late():
    reader, loss = LossReader(), torch.zeros(())
    assert [reader.read_late(loss.fill_(value)) for value in (5, 4, 3, 2)] == [5, 5, 4, 3]
