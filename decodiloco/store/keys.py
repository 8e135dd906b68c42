"""Blob keys. They are always computed from events, never taken from a message.

Each key ends in 16 hex digits of the blob's digest, so equal keys mean equal bytes. Keys are
grouped by kind and learner, so access can be granted by prefix.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from streams.events import (
    BuffersStored,
    CheckpointStored,
    FragmentMerged,
)
from streams.manifest import Manifest
from streams.subjects import check_name

AVERAGE_PREFIX = "state/"  # of the arrays in a blob of buffers that are no part of the model


def _key(run: str, stem: str, manifest: Manifest) -> str:
    return f"{check_name(run, 'run')}/{stem}{manifest.digest.hex()[:16]}"


BLOB_KINDS = (
    "opening",
    "model",
    "tokens",
    "delta",
    "global",
    "outer",
    "report",
    "checkpoint",
    "buffers",
    "snapshot",
    "archive",
    "recovery",
    "given-up",
    "doctor",
)


def prefixes_of(run: str) -> dict[str, str]:
    """The prefix of each kind of blob, and of the whole `run`; each ends in a slash."""
    root = f"{check_name(run, 'run')}/"
    return {"run": root, **{kind: f"{root}{kind}/" for kind in BLOB_KINDS}}


def opening_key(run: str, manifest: Manifest) -> str:
    return _key(run, "opening/", manifest)


def delta_key(
    run: str, learner: str, incarnation: int, fragment: int, learner_step: int, manifest: Manifest
) -> str:
    """`learner_step` is the step at which the learner copied the fragment."""
    folder = f"delta/{check_name(learner, 'learner')}/{incarnation}"
    return _key(run, f"{folder}/f{fragment}-{learner_step}-", manifest)


class DeltaOrigin(NamedTuple):
    """What the key of a delta says about it."""

    learner: str
    incarnation: int
    fragment: int
    learner_step: int


def origin_of_delta(run: str, key: str) -> DeltaOrigin | None:
    """Reads from a delta's key which learner wrote it, and when; None for any other key."""
    found = re.fullmatch(r"([^/]+)/delta/([^/]+)/(\d+)/f(\d+)-(\d+)-[0-9a-f]{16}", key)
    if found is None:
        return None
    its_run, learner, incarnation, fragment, learner_step = found.groups()
    if its_run != run:
        return None
    return DeltaOrigin(learner, int(incarnation), int(fragment), int(learner_step))


class SubmittedDelta(Protocol):
    """What determines the key of a delta. Its event has this, and so has the run's state."""

    @property
    def learner(self) -> str: ...

    @property
    def incarnation(self) -> int: ...

    @property
    def fragment(self) -> int: ...

    @property
    def learner_step(self) -> int: ...

    @property
    def manifest(self) -> Manifest: ...


def key_of_offer(run: str, offer: SubmittedDelta) -> str:
    return delta_key(
        run, offer.learner, offer.incarnation, offer.fragment, offer.learner_step, offer.manifest
    )


def global_key(run: str, fragment: int, version: int, manifest: Manifest) -> str:
    """Merged parameters of a fragment at a version (0: the opening's)."""
    return _key(run, f"global/f{fragment}/{version}-", manifest)


def patch_key(run: str, fragment: int, version: int, manifest: Manifest) -> str:
    """The patch from the version before to this one. Who may read versions may read patches."""
    return _key(run, f"global/f{fragment}/{version}-patch-", manifest)


def residual_key(run: str, fragment: int, version: int, manifest: Manifest) -> str:
    """What the patches up to this version lack of the outer steps."""
    return _key(run, f"outer/f{fragment}/{version}-residual-", manifest)


def outer_key(run: str, fragment: int, version: int, manifest: Manifest) -> str:
    """Outer momentum of a fragment at a version (from 1 on; before, it is zero)."""
    return _key(run, f"outer/f{fragment}/{version}-", manifest)


def report_key(run: str, round_number: int, manifest: Manifest) -> str:
    return _key(run, f"report/{round_number}-", manifest)


def checkpoint_key(run: str, learner: str, learner_step: int, manifest: Manifest) -> str:
    return _key(run, f"checkpoint/{check_name(learner, 'learner')}/{learner_step}-", manifest)


def key_of_checkpoint(run: str, stored: CheckpointStored) -> str:
    return checkpoint_key(run, stored.learner, stored.learner_step, stored.manifest)


def key_of_buffers(run: str, stored: BuffersStored) -> str:
    """A learner's running statistics at a merge."""
    return _key(run, f"buffers/{stored.speaker}/{stored.step}-", stored.manifest)


def snapshot_key(run: str, position: int, manifest: Manifest) -> str:
    return _key(run, f"snapshot/{position}-", manifest)


def archive_key(run: str, first: int, manifest: Manifest) -> str:
    """A segment of the tape, by the position of its first event."""
    return _key(run, f"archive/{first}-", manifest)


def recovery_key(run: str, numbers: Iterable[int], manifest: Manifest) -> str:
    """The note of a recovery. Its numbers are in the key, for roles that may list but not read."""
    return _key(run, f"recovery/{'-'.join(map(str, numbers))}-", manifest)


class VersionManifests(NamedTuple):
    """The blobs that a merge makes. Only runs with patches have the last two."""

    parameters: Manifest
    momentum: Manifest
    report: Manifest
    patch: Manifest | None = None
    residual: Manifest | None = None


VERSION_BLOBS = VersionManifests._fields


def manifests_of(merge: object) -> VersionManifests:
    """The manifests in a merge's event or stored result."""
    return VersionManifests(*(getattr(merge, name) for name in VERSION_BLOBS))


def stored_names(is_whole: bool, has_patch: bool) -> tuple[str, ...]:
    """Those of `VERSION_BLOBS` that a merge stores: all, or its report and what learners fetch."""
    if is_whole:
        return VERSION_BLOBS
    return ("report", "patch") if has_patch else ("parameters", "report")


def version_blobs(
    run: str, fragment: int, version: int, round_number: int, manifests: VersionManifests
) -> dict[str, tuple[str, Manifest]]:
    """Key and manifest of each blob that a merge made, by the names in `VERSION_BLOBS`.

    Only a compressed version has a patch, its change from the version before, and a residual, the
    error that the compression left.
    """
    blobs = {
        "parameters": (
            global_key(run, fragment, version, manifests.parameters),
            manifests.parameters,
        ),
        "momentum": (outer_key(run, fragment, version, manifests.momentum), manifests.momentum),
        "report": (report_key(run, round_number, manifests.report), manifests.report),
    }
    if manifests.patch:
        blobs["patch"] = patch_key(run, fragment, version, manifests.patch), manifests.patch
    if manifests.residual:
        blobs["residual"] = (
            residual_key(run, fragment, version, manifests.residual),
            manifests.residual,
        )
    return blobs


def blobs_made_by(run: str, merge: FragmentMerged) -> dict[str, tuple[str, Manifest]]:
    """Like `version_blobs`. They include those that the merge did not store."""
    return version_blobs(run, merge.fragment, merge.version, merge.round, manifests_of(merge))


def state_blobs(
    run: str, fragment: int, version: int, manifests: Iterable[Manifest | None]
) -> tuple[tuple[str, Manifest], ...]:
    """Key and manifest of each blob that holds the state of a fragment's version.

    `manifests` are those of its parameters, its outer momentum and its compression residual, in
    this order. One that is None is left out.
    """
    keyed = zip((global_key, outer_key, residual_key), manifests, strict=True)
    return tuple(
        (key_of(run, fragment, version, manifest), manifest)
        for key_of, manifest in keyed
        if manifest
    )
