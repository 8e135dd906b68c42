"""A checkpoint's bytes, its way through a temporary file, and the refusal of malformed ones."""

import random
import resource
import tracemalloc
from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

from decodiloco.errors import BlobCorrupt, StoreUnreachable
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.process.resources import free_memory_bytes
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats.tensors import encode_raw, read_raw
from streams.codec import pack, unpack
from tests.support.checkpoints import captured_arrays, restore_arrays
from tests.support.stepped_run import small_model, train_plainly


def adamw(model: nn.Module) -> torch.optim.AdamW:
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def inner(optimizer, model) -> InnerState:
    return InnerState([optimizer], trained_tensors(model).tensors)


def with_moments(rows: int, columns: int, dtype=torch.float32):
    model = nn.Linear(columns, rows, bias=False, dtype=dtype)
    optimizer = adamw(model)
    moment = torch.arange(rows * columns).view(rows, columns).to(dtype)
    fields = {"step": torch.tensor(3.0), "exp_avg": -moment, "exp_avg_sq": moment}
    optimizer.state[model.weight] = fields
    return inner(optimizer, model), optimizer.state, model.weight


@pytest.mark.parametrize(
    "dtype, digest", [(torch.float32, "81c27ce831824a71"), (torch.bfloat16, "4f0a7c28c372b1c6")]
)
def test_one_adamw_has_the_bytes_that_releases_wrote(dtype, digest):
    state, _, _ = with_moments(2, 3, dtype)
    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(1)
    extra = {"residual/7/weight": np.ones(5, np.uint8)}

    manifest = state.capture().store(MemoryStore("checkpoints"), lambda _: "k", extra)

    assert manifest.digest.hex()[:16] == digest


@pytest.fixture
def short_of_memory(monkeypatch):
    monkeypatch.setattr("decodiloco.learner.checkpoint.spool.free_memory_bytes", lambda _: 10**8)


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_a_checkpoint_needs_no_temporary_file_where_memory_is_plentiful(monkeypatch, tmp_path):
    monkeypatch.setattr("decodiloco.learner.checkpoint.spool.free_memory_bytes", lambda _: 10**9)
    state = with_moments(1100, 2000)[0]
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))

    assert state.capture().store(MemoryStore("checkpoints"), lambda _: "a", {}).bytes > 2**24


@pytest.mark.usefixtures("short_of_memory")
def test_a_large_checkpoint_is_stored_without_a_copy_in_memory_and_again_after_an_error(tmp_path):
    state, live, weight = with_moments(2100, 2001)
    expected, store = deepcopy(live[weight]), LocalStore(tmp_path)
    (tmp_path / "blocked").touch()

    tracemalloc.start()
    try:
        captured = state.capture()
        live[weight]["exp_avg"].zero_()
        with pytest.raises(StoreUnreachable):
            captured.store(store, lambda _: "blocked/k", {})
        manifest = captured.store(store, lambda _: "k", {})
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    state.restore(state.read(store, [("k", manifest)], is_own=True))

    assert peak_bytes < manifest.bytes / 4
    assert manifest == encode_raw(read_raw(store, "k", manifest)).manifest
    assert all(torch.equal(live[weight][key], value) for key, value in expected.items())


@pytest.mark.usefixtures("short_of_memory")
def test_a_checkpoint_stays_in_memory_if_the_temporary_file_cannot_grow():
    state, store = with_moments(1100, 2000)[0], MemoryStore("checkpoints")
    expected = state.capture().store(store, lambda _: "a", {})
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)

    resource.setrlimit(resource.RLIMIT_FSIZE, (12_000_000, limits[1]))
    try:
        with pytest.warns(RuntimeWarning, match="kept in memory: cannot buffer 18 MB .* TMPDIR"):
            captured = state.capture()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert captured.store(store, lambda _: "b", {}) == expected


def test_moments_that_are_not_finite_are_refused():
    state, live, weight = with_moments(2, 3)
    live[weight]["exp_avg"][1, 1] = torch.inf
    with pytest.raises(BlobCorrupt, match="weight/exp_avg is not finite"):
        restore_arrays(state, captured_arrays(state))


def test_random_states_of_torch_python_and_numpy_come_back():
    model = small_model()
    optimizer = adamw(model)
    stored = captured_arrays(inner(optimizer, model))
    drawn = (torch.rand(2).tolist(), random.random(), np.random.random())
    restore_arrays(inner(optimizer, model), stored, is_own=True)
    assert (torch.rand(2).tolist(), random.random(), np.random.random()) == drawn


def test_borrowed_moments_leave_the_random_states_alone():
    model = small_model()
    optimizer = adamw(model)
    stored = captured_arrays(inner(optimizer, model))
    torch.rand(5)
    here = torch.get_rng_state()
    restore_arrays(inner(optimizer, model), stored, is_own=False)
    assert torch.equal(torch.get_rng_state(), here)


def test_a_checkpoint_of_another_model_is_refused():
    model = small_model()
    optimizer = adamw(model)
    train_plainly(model, optimizer, 0)
    stored = captured_arrays(inner(optimizer, model))
    other = nn.Sequential(nn.Embedding(7, 4), nn.Linear(4, 6), nn.Linear(6, 3))
    with pytest.raises(BlobCorrupt, match="does not fit this model"):
        restore_arrays(inner(adamw(other), other), stored, is_own=False)
    with pytest.raises(BlobCorrupt):
        restore_arrays(inner(optimizer, model), {}, is_own=True)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.Adagrad, torch.optim.NAdam])
def test_a_reset_leaves_an_optimizer_that_still_steps(kind):
    model = small_model()
    optimizer = kind(model.parameters(), lr=0.01)
    train_plainly(model, optimizer, 0)
    with torch.no_grad():
        for state in optimizer.state.values():
            for value in state.values():
                value.fill_(float("nan"))
    inner(optimizer, model).reset()
    train_plainly(model, optimizer, 1)
    assert all(bool(torch.isfinite(parameter).all()) for parameter in model.parameters())


DEFECTS = {
    "notes that are not a map": lambda notes: 7,
    "tensors that are not a map": lambda notes: notes | {"tensors": "x"},
    "a malformed tensor entry": lambda notes: notes | {"tensors": {"weight": {"exp_avg": (1, 2)}}},
    "a moment that is a text": lambda notes: notes | {"numbers": {"0.weight": {"step": "x"}}},
    "a step that is missing": lambda notes: notes | {"tensors": {
        name: {key: entry for key, entry in fields.items() if key != "step"}
        for name, fields in notes["tensors"].items()}},
    "an invalid Python random state": lambda notes: notes | {"random": {
        **notes["random"], "python": (3, b"x")}},
    "a position beyond the state": lambda notes: notes | {"random": {
        **notes["random"], "numpy": ("MT19937", 2**63 - 1, 0, 0.0)}},
}  # fmt: skip


@pytest.mark.parametrize("defect", DEFECTS)
def test_a_malformed_checkpoint_is_refused_and_changes_nothing(defect):
    model = small_model()
    optimizer = adamw(model)
    train_plainly(model, optimizer, seed=1)
    arrays = captured_arrays(inner(optimizer, model))
    notes = unpack(arrays["notes"].tobytes(), 2**20)
    arrays["notes"] = np.frombuffer(pack(DEFECTS[defect](notes)), np.uint8)
    moments, states = deepcopy(optimizer.state_dict()), random.getstate()
    with pytest.raises(BlobCorrupt, match="does not fit this model"):
        restore_arrays(inner(optimizer, model), arrays, is_own=True)
    assert repr(optimizer.state_dict()) == repr(moments) and random.getstate() == states


@pytest.mark.parametrize(
    ("groups", "limit"),
    [
        ("0::/job/step\n", "job/memory.max"),
        ("5:cpu,cpuacct:/\n4:memory:/job\n", "memory/job/memory.limit_in_bytes"),
    ],
)
def test_free_memory_is_limited_by_the_control_group(tmp_path, groups, limit):
    files = {"proc/self/cgroup": groups, "sys/fs/cgroup/job/step/memory.max": "max\n"}
    for name, text in (files | {f"sys/fs/cgroup/{limit}": "1000\n"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    assert free_memory_bytes(0, tmp_path) == 1000
    assert free_memory_bytes(1, tmp_path) == 0
    assert free_memory_bytes(1, tmp_path / "no-groups") > 1000
    stat = "anon 300\nfile 690\nshmem 100\n"
    if "limit_in" in limit:
        stat = "rss 30\nshmem 10\ntotal_cache 690\ntotal_rss 300\ntotal_shmem 100\n"
    (tmp_path / "sys/fs/cgroup" / limit).with_name("memory.stat").write_text(stat)
    assert free_memory_bytes(0, tmp_path) == 600
