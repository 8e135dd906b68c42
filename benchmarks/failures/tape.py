"""What the tape and the store of our trial tell: rows and models over time, H, and bytes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import torch
from torch import Tensor

from benchmarks.failures.machine import SNAPSHOT_SECONDS
from replay import open_tape, state_at
from streams import events
from streams.manifest import Manifest
from tests.parity.scripts import CONTEXT


class RecordedRun:
    """Its times count from `began`."""

    def __init__(self, folder: Path, began: float) -> None:
        self.folder = folder
        self.path = folder / "run.tape"
        self.began = began
        self.envelopes = [*open_tape(self.path)]
        self.merges = self.envelopes_of(events.FragmentMerged)
        with closing(state_at(self.path, step=0)) as state:
            self.fragments = len(state.versions)
            self.first_inner_steps = state.opening.run.inner_steps

    def envelopes_of(self, kind: type) -> list:
        return [each for each in self.envelopes if isinstance(each.event, kind)]

    def merged_rows(self) -> list[tuple[float, float]]:
        """A row that is merged into only some fragments counts as that part of a row."""
        tokens = {x.position: x.event.tokens for x in self.envelopes_of(events.DeltaOffered)}
        progress, merged = [], 0
        for merge in self.merges:
            merged += sum(tokens[position] for position in merge.event.contributions)
            progress.append((merge.time_seconds - self.began, merged / self.fragments / CONTEXT))
        return progress

    def models(self) -> Iterator[tuple[float, dict[str, Tensor]]]:
        """The merged model after the first merge of each few seconds."""
        last_period = None
        for merge in self.merges:
            seconds = merge.time_seconds - self.began
            if seconds // SNAPSHOT_SECONDS != last_period:
                last_period = seconds // SNAPSHOT_SECONDS
                with closing(state_at(self.path, merge.position)) as state:
                    yield seconds, {k: torch.tensor(v) for k, v in state.parameters().items()}

    def details(self) -> dict:
        """`changes` are those that the run made to its settings, such as H and the codecs."""
        changes = [
            (round(each.time_seconds - self.began, 1), setting.key, setting.value)
            for each in self.envelopes_of(events.SettingsChanged)
            for setting in each.event.values
        ]
        blobs = {blob for each in self.envelopes for blob in stored_by(each.event)}
        files = [path for path in (self.folder / "store").rglob("*") if path.is_file()]
        return {
            "inner_steps": self.first_inner_steps,
            "fragments": self.fragments,
            "changes": changes,
            "store_written_bytes": sum(blob.bytes for blob in blobs),
            "store_final_bytes": sum(path.stat().st_size for path in files),
        }


def stored_by(event: events.EventBase) -> list[Manifest]:
    """The blobs that were written for an event. Uploads that never reached the tape are missed."""
    match event:
        case events.FragmentMerged(stored="patch"):
            return [event.report, event.patch or event.parameters]
        case events.CheckpointWritten():
            return []  # on the learner's own disk
    return [value for _, value in event if isinstance(value, Manifest)]
