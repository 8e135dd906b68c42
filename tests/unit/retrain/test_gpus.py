"""A replay gets the GPUs that its learner had, and proves something only with fixed kernels."""

import pytest
import torch

from decodiloco.launch.placement import first_gpus
from replay.retrain.recorded_machine import (
    fingerprint_differences,
    fingerprint_gpus,
    had_varying_kernels,
    match_torch_settings,
    restoring_torch_settings,
)
from replay.retrain.report import verdict
from replay.retrain.result import ComparisonCount, IncarnationResult, RetrainResult

CPU = "x86_64, Linux, threads 1, device cpu, rules 1"
GPU_OF_0_6 = "x86_64, Linux, threads 1, device NVIDIA H200, rules 1"
GPU = f"{GPU_OF_0_6}, gpus 2"
DETERMINISTIC = f"{GPU}, kernels deterministic"


@pytest.mark.parametrize(("recorded", "visible"), [(CPU, ""), (GPU_OF_0_6, "4"), (GPU, "4,5")])
def test_a_script_sees_as_many_gpus_as_its_learner_did(monkeypatch, recorded, visible):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)

    assert first_gpus(fingerprint_gpus(recorded)) == {"CUDA_VISIBLE_DEVICES": visible}


@pytest.mark.parametrize(
    ("recorded", "is_proof"),
    [(CPU, True), (DETERMINISTIC, True), (GPU, False), (GPU_OF_0_6, False)],
)
def test_only_deterministic_kernels_give_a_proof(recorded, is_proof):
    row = IncarnationResult("a", 3, has_varying_kernels=had_varying_kernels(recorded))
    row.deltas = ComparisonCount(compared=9, identical=9)

    text = verdict(RetrainResult("run", incarnations={3: row}))

    assert row.must_match == text.startswith("PROVED") == is_proof
    assert ("deterministic=true" in text) != is_proof


def test_only_recorded_gpus_and_kernels_are_compared():
    assert fingerprint_differences(DETERMINISTIC, GPU_OF_0_6) == ()
    assert fingerprint_differences(f"{GPU_OF_0_6}, gpus 1", GPU) == ("gpus 2 there, 1 here",)


def test_a_replay_takes_the_recorded_kernels_and_gives_them_back():
    with restoring_torch_settings():
        match_torch_settings(DETERMINISTIC)
        assert torch.are_deterministic_algorithms_enabled()

    assert not torch.are_deterministic_algorithms_enabled()
