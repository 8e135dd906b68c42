"""The copy of a LoRA run's base model on a learner's disk."""

import json
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import pytest

from decodiloco.learner import disk
from decodiloco.training.lora import base_folder
from streams.errors import TransientError


def test_a_disk_that_hangs_ends_the_copy_and_is_named(tmp_path, monkeypatch):
    files, repaired = SimpleNamespace(read=lambda _: json.dumps({"pieces": {}}).encode()), Event()
    monkeypatch.setattr(disk, "DISK_SILENCE_SECONDS_MAX", 0.03)
    monkeypatch.setattr(Path, "mkdir", lambda *_, **__: repaired.wait(60))

    with pytest.raises(TransientError, match=f"disk {tmp_path.as_uri()}.* has not answered"):
        base_folder(files, str(tmp_path))
    repaired.set()
