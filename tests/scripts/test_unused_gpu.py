"""A script that trains on the CPU beside a GPU's driver is told so."""

import pytest
import torch

from decodiloco.config import HereConfig
from decodiloco.session.check import unused_gpu

pytestmark = pytest.mark.filterwarnings("error")


@pytest.fixture(autouse=True)
def _with_a_driver(monkeypatch):
    monkeypatch.setattr(unused_gpu, "NVIDIA_DRIVER", __file__)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)


def join_on_cpu(**here):
    unused_gpu.warn_of_unused_gpu(HereConfig(store="memory://s", **here), torch.nn.Linear(1, 1))


@pytest.mark.parametrize(
    ("finds_gpu", "cuda", "cause"),
    [(True, "13.2", "move it"), (False, "13.2", "update the driver"), (False, None, "a build for")],
)
def test_the_warning_names_the_cause(monkeypatch, finds_gpu, cuda, cause):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: finds_gpu)
    monkeypatch.setattr(torch.version, "cuda", cuda)

    with pytest.warns(RuntimeWarning, match=f"trains on the CPU: .*{cause}"):
        join_on_cpu()


def test_a_user_who_has_chosen_the_cpu_is_not_warned(monkeypatch):
    join_on_cpu(device="cpu")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    join_on_cpu()
