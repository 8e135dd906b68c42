"""The executor for uploads and downloads."""

import threading
import weakref

import numpy as np

from decodiloco.process.daemon_executor import DaemonExecutor


def test_an_idle_thread_keeps_nothing_of_its_last_call():
    executor, freed, array = DaemonExecutor(1, "test"), threading.Event(), np.ones(3)
    weakref.finalize(array, freed.set)

    executor.submit(np.asarray, array).result(10)
    del array

    assert freed.wait(10)
    executor.shutdown()
