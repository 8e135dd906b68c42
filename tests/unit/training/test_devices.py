"""The built-in trainer and `up` on the simulated accelerator, each case in a process of its own."""

import importlib
import os
import queue
import socket

import numpy as np
import pytest
import torch
import torch.distributed as dist

from decodiloco.config import ModelConfig, RunConfig, TrainingConfig, parse_config
from decodiloco.config.resolving import stored_run_config
from decodiloco.errors import ConfigInvalid
from decodiloco.launch.placement import place_learners
from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.learner.device_link import DeviceLink
from decodiloco.operate import device_script
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.training.devices import choose_precision, device_name, usable_device
from decodiloco.training.gpt import build_gpt
from decodiloco.training.long_steps import StepWatch
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.ranks import Ranks, process_group
from decodiloco.training.run_model import evaluation_task
from decodiloco.training.text.sample import fitted_defaults
from decodiloco.training.trainer import fit_to_device, train_on_batch
from tests.support.process_cluster import tiny
from tests.support.ranks import run_ranks

pytestmark = pytest.mark.skipif(torch.accelerator.is_available(), reason="needs a CPU build")

CPU = torch.device("cpu")
MODEL = ModelConfig(layers=1, width=16, context=8)
BATCH = torch.arange(36).view(4, 9)


def simulator():
    return importlib.import_module("tests.devices.sim")


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except ConfigInvalid as error:
        return f"refused: {error}"


def devices_of_ranks(cases):
    sim = simulator()
    first = str(usable_device("sim:1")), sim.module.current_device(), set(sim.LOG.contexts)
    return first, [str(outcome(usable_device, *case)) for case in cases]


@pytest.mark.long
def test_each_rank_takes_its_gpu_and_touches_no_other():
    cases = {
        ("auto", 0): "sim:0",
        ("auto", 1): "sim:1",
        ("sim", 1): "sim:1",
        ("sim:0", 1): "sim:0",
        ("sim:1,sim:0", 1): "sim:0",
        ("cpu", 5): "cpu",
        ("auto", 2): "3 ranks need a GPU each, but here.device 'auto' has 2",
        ("sim:2", 0): "sees sim:0, sim:1",
        ("sim:0,cpu", 0): "cannot be used",
    }

    ((first, found),) = run_ranks(1, devices_of_ranks, list(cases))

    assert first == ("sim:1", 1, {1})
    for expected, device in zip(cases.values(), found, strict=True):
        assert device == expected or (device.startswith("refused") and expected in device)


def placements(cases):
    sim, found = simulator(), []
    for case in cases:
        notes = []
        placed = outcome(place_learners, *case, notes.append)
        found.append((placed, any("WARNING: too few GPUs" in note for note in notes)))
    config = parse_config({"run": tiny(), "here": {"store": "memory://x", "device": "auto"}})
    evaluated = {each.device.type for each in evaluation_task(config).model.parameters()}
    sequences = fitted_defaults(config.model_copy(update={"run": RunConfig(name="r")}), 1, None, 1)
    return found, evaluated, sequences["training.batch_sequences"], sim.LOG.contexts


@pytest.mark.long
def test_up_spreads_its_learners_and_neither_it_nor_opener_and_evaluator_touch_a_gpu():
    refusal = (
        "refused: {} ranks need a GPU each, but here.device {!r} has {} on this machine; start "
        "fewer ranks, give them more GPUs, or set here.device=cpu"
    )
    cases = {
        ("auto", 2, 1): (["sim:0", "sim:1"], False),
        ("auto", 1, 2): (["sim:0,sim:1"], False),
        ("sim", 3, 1): (["sim:0", "sim:1", "sim:0"], True),
        ("auto", 2, 2): (["sim:0,sim:1", "sim:0,sim:1"], True),
        ("sim:1", 1, 1): (["sim:1"], False),
        ("sim:1", 2, 1): (["sim:1", "sim:1"], True),
        ("cpu", 3, 4): ([], False),
        ("auto", 0, 4): ([], False),
        ("auto", 1, 3): (refusal.format(3, "auto", 2), False),
        ("sim:1", 1, 2): (refusal.format(2, "sim:1", 1), False),
    }

    assert run_ranks(1, placements, list(cases)) == [(list(cases.values()), {"cpu"}, 8, set())]


def test_auto_is_the_cpu_without_a_gpu_and_changes_nothing_there():
    notes = []
    optimizer = build_optimizer(build_gpt(MODEL), TrainingConfig())

    assert usable_device("auto", 3) == CPU and place_learners("auto", 3, 2, notes.append) == []
    assert notes == ["learners train on cpu, since torch finds no GPU"]
    assert [choose_precision(each, CPU) for each in ("auto", "bf16")] == ["fp32", "bf16"]
    assert torch.get_float32_matmul_precision() == "highest" and not optimizer.defaults["fused"]


def precisions():
    module, found = simulator().module, []
    module.is_bf16_supported = lambda: True
    tuned = RunConfig(name="r", model={"from": "a/b"})
    chosen = fit_to_device(tuned, Ranks(torch.device("sim", 0))).training.precision
    found.append((chosen, torch.get_float32_matmul_precision()))
    for setting, has_bf16 in (("auto", False), ("fp32", True), ("auto", True)):
        module.is_bf16_supported = lambda has_bf16=has_bf16: has_bf16
        chosen = choose_precision(setting, torch.device("sim", 0))
        found.append((chosen, torch.get_float32_matmul_precision()))
    return found


@pytest.mark.long
def test_a_gpu_that_has_bf16_uses_it_and_tf32_only_for_the_built_in_decoder():
    assert run_ranks(1, precisions) == [
        [("bf16", "highest"), ("fp32", "highest"), ("fp32", "highest"), ("bf16", "high")]
    ]


def test_mps_with_a_stream_class_is_still_not_taken_for_a_gpu(monkeypatch):
    mps = torch.device("mps")
    monkeypatch.setattr(torch.mps, "Stream", object, raising=False)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: mps)
    monkeypatch.setattr(torch, "zeros", lambda *_, **__: torch.ones(1))

    assert (device_name("auto"), usable_device("mps")) == ("cpu", mps)
    assert not DeviceLink(mps).is_async and choose_precision("auto", mps) == "fp32"


@pytest.mark.parametrize(
    ("capability", "build"),
    [
        ((7, 0), "built for CUDA 12"),
        ((13, 0), "lists it"),
    ],
)
def test_a_gpu_without_kernels_is_told_which_build_to_install(
    monkeypatch, tmp_path, capability, build
):
    def kernel(*_, **__):
        raise RuntimeError("CUDA error: no kernel image is available for execution on the device")

    answers = {
        "is_available": True,
        "device_count": 1,
        "set_device": None,
        "get_device_name": "A GPU",
    }
    answers |= {"get_device_capability": capability, "get_arch_list": ["sm_75", "sm_120"]}
    for name, answer in answers.items():
        monkeypatch.setattr(torch.cuda, name, lambda *_, answer=answer: answer)
    monkeypatch.setattr(torch, "zeros", kernel)

    with pytest.raises(ConfigInvalid):
        device_script.main(tmp_path, "copies", "cuda:0")

    for message in (outcome(usable_device, "cuda"), next(tmp_path.glob("*.error")).read_text()):
        assert "A GPU has compute capability {}.{}".format(*capability) in message
        assert "only for sm_75, sm_120" in message and build in message
        assert "gpu-test" not in message and "use 'auto'" not in message


def test_only_a_new_run_leaves_the_precision_to_the_device():
    assert RunConfig(name="r").training.precision == "auto"
    assert stored_run_config({"name": "r"}).training.precision == "fp32"


def trained(device, training, steps):
    ranks = Ranks(device)
    model = ranks.distribute(build_gpt(MODEL), "ddp")
    optimizer = build_optimizer(model, training)
    for _ in range(steps):
        train_on_batch(model, optimizer, BATCH, training, ranks)
    return model, optimizer


def values_of(model):
    return np.concatenate([each.detach().cpu().numpy().ravel() for each in model.parameters()])


def step_with_borrowed_state(training, lender, borrower):
    model, optimizer = trained(lender, training, 2)
    other, others_optimizer = trained(borrower, training, 0)
    other.load_state_dict({name: each.cpu() for name, each in model.state_dict().items()})
    store = MemoryStore("lent")
    captured = InnerState([optimizer], dict(model.named_parameters())).capture()
    blobs = [("state", captured.store(store, lambda _: "state", {}))]
    inner = InnerState([others_optimizer], dict(other.named_parameters()))
    inner.restore(inner.read(store, blobs, is_own=False))
    simulator().LOG.waits.clear()
    train_on_batch(other, others_optimizer, BATCH, training, Ranks(borrower))
    waits = dict(simulator().LOG.waits)
    return values_of(other), waits, others_optimizer.defaults.get("fused")


def steps_across_devices(training):
    sim = simulator()
    gpu = usable_device("sim:1")
    steps = [step_with_borrowed_state(training, *pair) for pair in ((CPU, gpu), (gpu, CPU))]
    return steps, sim.LOG.faults


@pytest.mark.long
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_cpu_and_gpu_continue_from_each_others_state_and_a_step_never_waits(optimizer):
    training = TrainingConfig(optimizer=optimizer, micro_batch_sequences=2)

    (((on_gpu, on_cpu), faults),) = run_ranks(1, steps_across_devices, training)

    assert (on_gpu[1:], on_cpu[1:], faults) == (({}, optimizer == "adamw" or None), ({}, None), [])
    for values, *_ in (on_gpu, on_cpu):
        np.testing.assert_allclose(values, values_of(trained(CPU, training, 3)[0]), 0, 1e-5)


def dtypes_under_fsdp():
    sim, found = simulator(), {}
    no_autocast = torch.library.Library("_", "IMPL")  # the simulator has no rules for it
    no_autocast.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for device, precision in (("sim", "bf16"), ("sim", "fp32"), ("cpu", "bf16")):
        ranks = Ranks(usable_device(device, dist.get_rank()), dist.get_rank(), 2)
        training, gathered = TrainingConfig(precision=precision), set()
        model = build_gpt(MODEL).to(ranks.device)  # FSDP2 cannot move it to the simulator
        model = ranks.distribute(model, "fsdp", precision)
        model.blocks[0].up.register_forward_pre_hook(
            lambda layer, _, gathered=gathered: gathered.add(layer.weight.dtype)
        )
        optimizer = build_optimizer(model, training)
        train_on_batch(model, optimizer, BATCH, training, ranks)
        kept = {each.dtype for held in model.parameters() for each in (held, held.grad)}
        found[device, precision] = gathered, kept
    return found, sim.LOG.contexts == {dist.get_rank()}


@pytest.mark.long
def test_fsdp_gathers_in_bf16_only_on_a_gpu_and_keeps_float32_weights():
    full, half = {torch.float32}, {torch.bfloat16}
    expected = {
        ("sim", "bf16"): (half, full),
        ("sim", "fp32"): (full, full),
        ("cpu", "bf16"): (full, full),
    }

    assert run_ranks(2, dtypes_under_fsdp) == [(expected, True)] * 2


def time_outs(port):
    simulator()
    rank = dist.get_rank()
    dist.destroy_process_group()
    os.environ.update(RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
    os.environ.update(TORCHELASTIC_RUN_ID="test", TORCHELASTIC_USE_AGENT_STORE="True")
    os.environ.update(TORCHELASTIC_RESTART_COUNT="0")
    with process_group("auto", "a") as ranks:
        groups = dist.group.WORLD, ranks.waiting
        limits = [each._get_backend(CPU).options._timeout.total_seconds() for each in groups]
        return str(ranks.device), limits


@pytest.mark.long
def test_collectives_on_gpus_end_after_ten_minutes_but_waits_for_rank_0_do_not():
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    options = {"wait_for_workers": False, "master_listen_fd": listener.detach(), "use_libuv": False}
    _store = dist.TCPStore("127.0.0.1", port, is_master=True, **options)

    found = run_ranks(2, time_outs, str(port))

    assert found == [("sim:0", [600, 21600]), ("sim:1", [600, 21600])]


def warnings_of_a_hung_step():
    warnings = queue.Queue()
    with StepWatch(warnings.put, seconds=0).step():
        return warnings.get(timeout=60), warnings.empty()


@pytest.mark.long
def test_a_step_that_does_not_end_is_reported_once():
    ((warning, is_last),) = run_ranks(1, warnings_of_a_hung_step)

    assert "a training step has not ended" in warning and is_last
