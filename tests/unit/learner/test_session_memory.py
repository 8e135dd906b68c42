"""A session frees what it no longer needs at once, without waiting for the cycle collector."""

import gc
import weakref

from tests.support.learner_cluster import MemoryCluster


def test_the_versions_of_the_join_are_freed_when_newer_ones_are_adopted():
    cluster = MemoryCluster()
    gc.disable()
    try:
        with cluster.syncer():
            loop = cluster.join()
            with loop.session:
                anchors = loop.session._member._core.tensors._anchors
                first = [
                    weakref.ref(array.base)
                    for fragment in anchors._anchors.values()
                    for array in fragment.values()
                ]
                assert first
                loop.train_until(lambda: all(array() is None for array in first))
    finally:
        gc.enable()
