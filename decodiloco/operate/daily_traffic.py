"""What a run writes, downloads and requests in a day, which is what disks wear and buckets bill."""

from __future__ import annotations

import math
from typing import NamedTuple

from decodiloco.config.times import ARCHIVE_AGE_SECONDS, STATUS_CHECK_SECONDS
from decodiloco.health.growth import DAY
from decodiloco.protocol.horizon import LATER_HORIZONS_MAX
from decodiloco.protocol.stored_versions import LASTING_EVERY
from decodiloco.retention.store_size import (
    DELTA_BYTES_PER_CHECKPOINT_BYTE,
    StoreSize,
    checkpoint_bytes,
    checkpoint_cycles,
)
from decodiloco.store.backends.s3 import (
    BACKGROUND_PART_BYTES,
    PAGE_KEYS_MAX,
    PART_BYTES,
    RANGE_BYTES_MAX,
    SINGLE_PUT_BYTES_MAX,
)
from decodiloco.store.blobs import DELETE_BATCH_KEYS
from decodiloco.store.formats.codecs import LOSSLESS

# For a writer of the archive to check for the other's segments, and again if it finds one.
ARCHIVE_CHECK_LISTINGS = 2
SEGMENT_READS = 2  # its size and its bytes


class Deletions(NamedTuple):
    """In a cycle: how often the leader deletes, its requests for that, and its listings."""

    times: float = 0.0
    requests: float = 0.0
    listings: float = 0.0


def daily_traffic(size: StoreSize, cycle_seconds: float) -> dict[str, int]:
    """Estimates the bytes and S3 requests that a run causes in a day, by `--json` key.

    It counts one cycle, in which every fragment is merged once, and scales that to a day. It
    assumes a run with a full history, one dashboard, and no joins or takeovers.
    """
    run = size.run
    fragments = size.layout.fragments
    delta = size.blobs_bytes(run.codecs.delta)
    uploaded = size.learners * _uploaded_checkpoint_bytes(size)
    # A version that is stored whole adds its momentum; with lossy patches, also its weights and
    # its residual. These are their codecs.
    whole = [LOSSLESS] if run.codecs.fragment == LOSSLESS else [LOSSLESS, LOSSLESS, "bf16"]
    whole_version_puts = sum(_puts(size.blobs_bytes(codec) / fragments) for codec in whole)
    small_puts = 1 + 1 / run.snapshot_every_merges  # a report, and now and then a snapshot
    # For one merge, each learner puts a delta and gets the patch; the syncer does the opposite.
    puts: float = size.learners * _puts(delta / fragments) + _puts(size.patch_bytes / fragments)
    puts += small_puts + whole_version_puts / size.stores_every
    gets = size.learners * (_gets(delta / fragments) + _gets(size.patch_bytes / fragments))
    stored = size.learners * delta + size.patch_bytes + size.whole_bytes / size.stores_every
    deletions = _deletions(size)
    archiver_segments = cycle_seconds / ARCHIVE_AGE_SECONDS
    # The tape's archive has two writers: the archiver, and the leader before each deletion. At a
    # handover, one of them finds a new segment of the other, and reads it.
    segments = archiver_segments + deletions.times
    handovers = 2 * min(archiver_segments, deletions.times)
    watcher_gets = cycle_seconds / STATUS_CHECK_SECONDS
    per_cycle = {
        "written_bytes_per_day": stored + uploaded,
        "disk_written_bytes_per_day": _disk_bytes(size),
        "downloaded_bytes_per_day": size.learners * (delta + size.patch_bytes),
        "write_requests_per_day": fragments * puts + uploaded / BACKGROUND_PART_BYTES + segments,
        "read_requests_per_day": fragments * gets + handovers * SEGMENT_READS + watcher_gets,
        "list_requests_per_day": (segments + handovers) * ARCHIVE_CHECK_LISTINGS
        + deletions.listings,
        "delete_requests_per_day": deletions.requests,
    }
    return {key: round(amount * DAY / cycle_seconds) for key, amount in per_cycle.items()}


def _deletions(size: StoreSize) -> Deletions:
    """Estimates how often the leading syncer deletes in a cycle, and with how many requests.

    In a cycle every fragment is merged once. The syncer deletes a checkpoint for each new one,
    stored versions that newer ones replace, and the history beyond what is retained.
    """
    run = size.run
    fragments = size.layout.fragments
    checkpoints = 0.0
    if run.retention.checkpoints_kept:
        uploaded = size.learners * _uploaded_checkpoint_bytes(size)
        checkpoints = uploaded / checkpoint_bytes(size.layout)
    history_cycles = size.history_cycles(run.retention)  # how many cycles of merges are kept
    if math.isinf(history_cycles):
        return Deletions(checkpoints, checkpoints)
    replaced = 0.0
    if size.rebuilds and history_cycles >= LASTING_EVERY * size.stores_every:
        # Each stored version replaces an earlier one, except that every LASTING_EVERY-th stays.
        replaced = fragments / size.stores_every * (1 - 1 / LASTING_EVERY)
    # A sweep deletes old history. It needs a snapshot, and takes a fixed fraction at the least.
    sweeps = min(fragments / run.snapshot_every_merges, LATER_HORIZONS_MAX / history_cycles)
    swept_blobs = fragments * (size.learners + 1) / sweeps  # the deltas and patches of one sweep
    kept_deltas = fragments * size.learners * history_cycles  # a sweep lists them
    return Deletions(
        times=checkpoints + replaced + sweeps,
        requests=checkpoints + replaced + sweeps * math.ceil(swept_blobs / DELETE_BATCH_KEYS),
        listings=sweeps * math.ceil(kept_deltas / PAGE_KEYS_MAX),
    )


def _uploaded_checkpoint_bytes(size: StoreSize) -> float:
    """The bytes of checkpoints that one learner uploads in a cycle of `inner_steps` steps."""
    run = size.run
    if run.training.checkpoint_steps:
        return checkpoint_bytes(size.layout) * run.inner_steps / run.training.checkpoint_steps
    if not run.retention.upload_checkpoints:
        return 0.0
    # Without a fixed period, uploads of checkpoints are limited to a fraction of the deltas' bytes.
    return size.blobs_bytes(run.codecs.delta) / DELTA_BYTES_PER_CHECKPOINT_BYTE


def _disk_bytes(size: StoreSize) -> float:
    """The most that one learner writes to its own disk in a cycle: weights and checkpoints.

    In a cycle every fragment is merged once.
    """
    run = size.run
    written = 0.0
    if run.codecs.fragment != LOSSLESS:
        # With lossy patches, a learner keeps the merged weights on its disk. If it also holds them
        # exactly in memory, it writes only the versions that the store gets whole.
        is_held = not run.adoption.alpha and all(
            tensor.dtype == "float32" for tensor in size.layout.tensors
        )
        written += size.blobs_bytes(LOSSLESS) / (run.store_every_versions if is_held else 1)
    if not run.training.checkpoint_steps:  # otherwise checkpoints go to the store instead
        checkpoint = checkpoint_bytes(size.layout)
        written += checkpoint / (checkpoint_cycles(run, checkpoint) if size.rebuilds else 1)
    return written


def _puts(size_bytes: float) -> int:
    """The requests for one upload. One in parts takes a request to begin and one to complete."""
    return 1 if size_bytes <= SINGLE_PUT_BYTES_MAX else 2 + math.ceil(size_bytes / PART_BYTES)


def _gets(size_bytes: float) -> int:
    return math.ceil(size_bytes / RANGE_BYTES_MAX)
