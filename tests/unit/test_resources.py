"""A process counts only the cores that its control group leaves to it."""

import os

import pytest

from decodiloco.config import HereConfig
from decodiloco.merge import compute_slots, version_cache
from decodiloco.process.resources import usable_cores

V1 = "5:cpu,cpuacct:/job\n4:memory:/\n"
V1_PERIOD = {"cpu,cpuacct/job/cpu.cfs_period_us": "100000\n"}


@pytest.mark.parametrize(
    ("groups", "files", "cores"),
    [
        ("0::/job/step\n", {"job/step/cpu.max": "max 100000\n"}, 8),
        ("0::/job/step\n", {"job/cpu.max": "250000 100000\n"}, 3),
        ("0::/\n", {"cpu.max": "10000 100000\n"}, 1),
        ("0::/\n", {"cpu.max": "6400000 100000\n"}, 8),
        (V1, V1_PERIOD | {"cpu,cpuacct/job/cpu.cfs_quota_us": "200000\n"}, 2),
        (V1, V1_PERIOD | {"cpu,cpuacct/job/cpu.cfs_quota_us": "-1\n"}, 8),
    ],
)
def test_cores_are_limited_by_affinity_and_quota(tmp_path, monkeypatch, groups, files, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)), raising=False)
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    assert usable_cores(tmp_path) == cores


def test_threads_and_cache_of_merges_follow_the_machine_unless_they_are_stated(monkeypatch):
    monkeypatch.setattr(compute_slots, "usable_cores", lambda: 6)
    monkeypatch.setattr(version_cache, "free_memory_bytes", lambda: 4000)

    def limits(**stated):
        here = HereConfig(store="memory://any", **stated)
        cache = version_cache.VersionCache.of(here, None)
        return compute_slots.merge_threads(here), cache.memory_bytes_max

    assert limits() == (6, 1000)
    assert limits(threads=1, cache_mb=0) == (1, 0)
    assert limits(threads=40, cache_mb=3) == (40, 3_000_000)
