"""Kernels load on first use or in the background, even mid-merge, without changing any result."""

import importlib
import subprocess
import sys
import threading
from fractions import Fraction

import numpy as np
import pytest

from decodiloco.exact import DotSum
from decodiloco.merge import compiled, kernel_loading, merge_pass, merge_tensor, outer_step
from decodiloco.merge.self_test import EXPECTED_DIGEST, self_test
from decodiloco.process import loading_threads
from decodiloco.store.formats import codec_loading
from streams.errors import TransientError
from tests.support.merge_orders import FragmentBench, digests, filled, tensor

TENSORS = (
    tensor("long", (3, 4099)),
    tensor("middle", (70,), rule="median"),
    tensor("one", ()),
    tensor("trimmed", (90,), rule="trimmed"),
)


@pytest.fixture(autouse=True)
def unloaded(monkeypatch):
    """Reset to the state of a process that has not loaded the kernels yet."""
    monkeypatch.setattr(loading_threads, "_loading", {})
    monkeypatch.setattr(kernel_loading, "_is_deferred", False)


def fail(*_):
    raise OSError("the disk is full")


def merged_and_stepped():
    deltas = [np.linspace(-k, k, 40_000, dtype=np.float32) for k in (1, 2, 3)]
    weights = [Fraction(1, 2), Fraction(1, 3), Fraction(5)]
    gradient = merge_tensor(deltas, weights, "radial", norm_clip=1.5)
    return [a.tobytes() for a in (gradient, *outer_step(deltas[0], deltas[1], gradient, 0.7, 0.9))]


def test_kernels_load_on_first_use_by_default():
    assert kernel_loading.are_ready()


def test_deferred_kernels_are_ready_after_background_loading():
    kernel_loading.defer()
    may_end, second_call = threading.Event(), threading.Event()

    assert not kernel_loading.are_ready()
    kernel_loading.load_in_background(may_end.wait)
    kernel_loading.load_in_background(second_call.set)  # a second call is ignored
    assert not kernel_loading.are_ready()
    may_end.set()
    loading_threads.loading_of("decodiloco.merge.compiled").result(timeout=60)

    assert kernel_loading.are_ready()
    assert not second_call.is_set()


def test_a_background_failure_is_raised_by_the_next_check():
    kernel_loading.defer()
    kernel_loading.load_in_background(fail)
    loading_threads.loading_of("decodiloco.merge.compiled").exception(timeout=60)

    with pytest.raises(TransientError, match="OSError: the disk is full; set NUMBA_CACHE_DIR to"):
        kernel_loading.are_ready()


def test_a_foreground_failure_has_the_same_message(monkeypatch):
    monkeypatch.setattr("importlib.import_module", fail)

    with pytest.raises(TransientError, match="OSError: the disk is full; set NUMBA_CACHE_DIR to"):
        kernel_loading.are_ready()


def test_results_are_identical_without_kernels():
    with_kernels = merged_and_stepped()
    kernel_loading.defer()

    assert merged_and_stepped() == with_kernels
    assert self_test().hex() == EXPECTED_DIGEST


class LateKernels:
    """Kernels that become ready after a merge has checked for them `after` times."""

    def __init__(self, monkeypatch, after):
        self.checks, self.after, self.self_tests = 0, after, []
        monkeypatch.setattr(kernel_loading, "are_ready", self.are_ready)
        monkeypatch.setattr(merge_pass, "self_test", self.self_test)
        monkeypatch.setattr(merge_pass, "_checked", threading.local())

    def are_ready(self):
        self.checks += 1
        return self.checks > self.after

    def self_test(self):
        self.self_tests.append("kernels" if self.checks > self.after else "numpy")


@pytest.mark.parametrize("learners", [1, 2, 5])
def test_kernels_that_load_mid_merge_are_self_tested_and_change_no_bit(monkeypatch, learners):
    bench = FragmentBench(f"late-kernels-{learners}", TENSORS)
    deltas = {f"l{index}": filled(index + 1, tensors=TENSORS) for index in range(learners)}
    first = bench.order(deltas)
    for order in (first, bench.following(first, bench.merge(first), deltas)):
        ready = LateKernels(monkeypatch, after=0)
        expected = digests(bench.merge(order))
        assert ready.checks >= 2 * len(TENSORS)
        for after in range(1, ready.checks + 1):
            late = LateKernels(monkeypatch, after)
            assert digests(bench.merge(order)) == expected, f"ready after {after} checks"
            assert late.self_tests == (["numpy", "kernels"] if after < ready.checks else ["numpy"])


@pytest.mark.parametrize(("rule", "passes"), [("mean", 1), ("radial", 2)])
def test_merge_tensor_reads_its_deltas_only_through_the_kernels(monkeypatch, rule, passes):
    deltas, calls = [np.linspace(-k, k, 99, dtype=np.float32) for k in (1, 2, 3)], []
    sum_tile = compiled.sum_tile
    monkeypatch.setattr(compiled, "sum_tile", lambda *given: calls.append(sum_tile(*given)))
    monkeypatch.setattr(DotSum, "add_products", fail)

    merge_tensor(deltas, [1, 2, 3], rule)

    assert len(calls) == passes


def test_a_process_does_not_exit_while_a_thread_loads_kernels():
    code = (
        "import threading\n"
        "from decodiloco.process.loading_threads import start_once\n"
        "def load():\n"
        "    threading.main_thread().join()\n"
        "    start_once('late', lambda: print('too late'), 'late')\n"
        "    sum(range(10**7)); print('loaded')\n"
        "start_once('kernels', load, 'kernels')\n"
    )

    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)

    assert (done.returncode, done.stdout) == (0, "loaded\n")


def test_small_tensors_load_the_codecs_soon_once_the_merge_has_its_kernels(monkeypatch):
    started = []
    monkeypatch.setattr(codec_loading, "_codec_kernels", None)
    monkeypatch.setattr(codec_loading, "_numpy_elements", 0)
    monkeypatch.setattr(codec_loading, "start_once", lambda module, *_: started.append(module))
    importlib.import_module("decodiloco.merge.compiled")

    for _ in range(codec_loading.WITH_NUMBA_ELEMENTS_MAX // codec_loading.CALL_ELEMENTS - 1):
        codec_loading.codec_kernels_for(256)
    assert started == []
    codec_loading.codec_kernels_for(256)

    assert started == ["decodiloco.store.formats.rotated_kernels"]
