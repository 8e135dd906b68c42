"""A session frees what it no longer needs at once, without waiting for the cycle collector."""

import gc
import weakref

from tests.support.learner_cluster import MemoryCluster
from tests.support.stepped_run import SteppedRun, plain_run, small_model, train


def test_the_versions_of_the_join_are_freed_when_newer_ones_are_adopted():
    cluster = MemoryCluster()
    gc.disable()
    try:
        with cluster.syncer():
            loop = cluster.join()
            with loop.session:
                anchors = loop.session._member._core.tensors._anchors
                first = [
                    weakref.ref(array.untyped_storage())
                    for fragment in anchors._anchors.values()
                    for array in fragment.values()
                ]
                assert first
                loop.train_until(lambda: all(array() is None for array in first))
    finally:
        gc.enable()


def test_a_merged_copy_is_freed_before_the_next_boundary():
    model = small_model()
    run = SteppedRun(plain_run(), model)
    core = run.join("a", model)
    run.open_round()
    train(model, core, 0)
    copy = weakref.ref(core._copies[0])
    run.exchange()
    assert copy() is not None

    run.merge()
    run.exchange()

    assert copy() is None
