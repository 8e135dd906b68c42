"""The limits of a join and of the disk count from the last progress. In virtual time."""

from dataclasses import replace

import pytest
import torch

from decodiloco.errors import BlobCorrupt, StoreUnreachable
from decodiloco.learner import retries
from decodiloco.learner.disk import Disk
from decodiloco.learner.transfers import Transfers
from decodiloco.learner.wait_log import WaitLog
from decodiloco.process.change_notifier import ChangeNotifier
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import CallProgress, LazyParts
from replay.world.draws import Draws
from replay.world.loop import WorldScheduler
from replay.world.process import Machine, Process
from tests.support.learner_cluster import HookedStore
from tests.support.scripted_run import memory_backends
from tests.support.stepped_run import SteppedRun, plain_run, small_model

KEY = "trial/global/f0/1"
RESET = StoreUnreachable("connection reset")


class VirtualLearner:
    """One simulated process, with a disk that takes `seconds` for each call and part."""

    def __init__(self, seconds=0.0):
        self.world, self.warnings, self._exits = WorldScheduler(), [], []
        self.process = Process(self.world, Machine("a", "learner"), Draws("a"), self)
        self.host, self.sleep = self.process.host, self.process.threads.sleep
        self.seconds, self.blobs = seconds, MemoryStore("disk")
        self.disk = Disk(DelayedStore(self), self.host.logger("learner"), host=self.host)

    def on_log(self, process, level, event, **fields):
        if level == "warning":
            self.warnings.append(f"{event}: {fields['reason']}")

    def on_exit(self, process, error):
        self._exits.append(error)
        self.ended_seconds = self.world.now

    def run(self, program):
        self.process.start(program)
        self.world.run_for(10_000)
        [error] = self._exits
        if error:
            raise error

    def load(self, on_read, progress=None, **settings):
        """Downloads a model as a join does."""
        model = small_model()
        run = SteppedRun(plain_run(fragments=1, **settings), model)
        core = run.load("a", model, torch.optim.SGD(model.parameters()))
        core.disk, store = self.disk, HookedStore(run.store)
        store.hook, store.progress = on_read, progress
        backends = replace(memory_backends("trial"), store=store, host=self.host)

        async def load():
            waits = WaitLog("trial", "a", self.host)
            transfers = Transfers(core, backends, waits, ChangeNotifier(), None)
            assert all(await transfers.load_versions(core.newest_fetch_jobs()))

        self.run(lambda: self.process.run(load()))


class DelayedStore:
    def __init__(self, learner):
        self._learner, self.url = learner, learner.blobs.url

    def put(self, key, parts):
        self._learner.blobs.put(key, [self._delay(part) for part in parts])

    def __getattr__(self, name):
        return self._delay(getattr(self._learner.blobs, name))

    def _delay(self, value):
        self._learner.sleep(self._learner.seconds)
        return value


@pytest.mark.parametrize(("resets", "is_tracked"), [(1, False), (3, True)])
def test_a_join_survives_resets_after_90_seconds_of_healthy_transfer(resets, is_tracked):
    learner, errors = VirtualLearner(), [RESET] * resets
    progress = CallProgress(learner.host.monotonic)

    def read(key):
        with progress.track() as on_progress:
            for _ in range(90):
                learner.sleep(1)
                on_progress()
        if errors:
            raise errors.pop()

    learner.load(read, progress if is_tracked else None)
    assert not errors


@pytest.mark.parametrize(
    ("seconds", "moves", "message", "ends"),
    [(0, False, "reset", 64), (0, True, "reset", 120), (1e6, False, "timed out", 601)],
    ids=["the store is down", "every download breaks halfway", "the store hangs"],
)
def test_a_join_that_gets_nowhere_fails(seconds, moves, message, ends):
    learner = VirtualLearner()
    progress = CallProgress(learner.host.monotonic)

    def read(key):
        with progress.track() as on_progress:
            learner.sleep(seconds)
            if moves:
                on_progress()
            raise RESET

    with pytest.raises(StoreUnreachable, match=message):
        learner.load(read, progress)
    assert round(learner.ended_seconds) == ends


@pytest.mark.parametrize(
    ("policy", "cause", "expected"),
    [
        (retries.WHILE_WANTED, "transient", ("retry", 100)),
        (retries.WHILE_WANTED, "corrupt", ("fail", 3)),
        (retries.CHECKPOINT, "transient", ("give up", 8)),
        (retries.JOIN, "withheld", ("fail", 3)),
        (retries.JOIN_FROM_DISK, "corrupt", ("fail", 1)),
    ],
)
def test_each_kind_of_job_has_its_number_of_tries(policy, cause, expected):
    failures = retries.Failures()
    while (verdict := policy.decide(failures)[0]) == "retry" and failures.tries < 100:
        failures = failures.after(cause, retries.Stall(), failures.tries)
    assert (verdict, failures.tries) == expected


def test_a_join_goes_on_without_a_disk_that_hangs_and_does_not_blame_the_store():
    learner = VirtualLearner(1e6)
    learner.load(lambda key: None, codecs={"fragment": "q4"}, times={"orphan_seconds_max": 15})
    [warning] = learner.warnings
    assert f"disk {learner.disk.url} has not answered for 30 s" in warning


def read_in_vain(disk):
    with pytest.raises(BlobCorrupt):
        disk.read(KEY, 0, 1)


@pytest.mark.parametrize(
    "call",
    [
        lambda disk: disk.put(KEY, [b"x"]),
        lambda disk: disk.has(KEY),
        read_in_vain,
        lambda disk: disk.keep_only("trial/", ()),
        lambda disk: disk.remove("trial"),
    ],
    ids=["put", "has", "read", "keep_only", "remove"],
)
def test_a_disk_that_hangs_is_waited_for_once_and_named(call):
    learner = VirtualLearner(1e6)

    def program():
        call(learner.disk)
        assert learner.disk.put_or_copy(KEY, [b"held"])
        assert learner.disk.read(KEY, 0, 4) == b"held"
        assert learner.disk.url in learner.disk.write_error

    learner.run(program)
    [warning] = learner.warnings
    assert learner.disk.url in warning and round(learner.ended_seconds) == 31


def test_a_disk_that_answers_again_is_used_again():
    learner = VirtualLearner(100)

    def program():
        assert not learner.disk.put(KEY, [b"late", b"never"])
        learner.seconds = 0
        learner.sleep(100)
        assert learner.disk.put(f"{KEY}0", [b"x"]) and not learner.disk.write_error

    learner.run(program)
    assert learner.blobs.keys("trial/") == [f"{KEY}0"]


def test_a_slow_disk_a_slow_download_and_a_paused_process_are_no_alarm():
    learner = VirtualLearner(25)
    parts = LazyParts([(1, lambda: b"x")] * 5 + [(1, lambda: learner.sleep(100) or b"y")])
    learner.world.call_later(5, learner.process.loop.pause)
    learner.world.call_later(500, learner.process.loop.resume)

    learner.run(lambda: learner.disk.put(KEY, parts))

    assert (learner.blobs.size(KEY), learner.warnings) == (6, [])
