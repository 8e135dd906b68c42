"""Manifests for blobs that do not exist. Each digest is the hash of a label. Pure."""

from __future__ import annotations

from blake3 import blake3

from decodiloco.config import RunConfig
from decodiloco.store.opening import Opening
from decodiloco.store.tensors import PreparedBlob
from decodiloco.syncer.offer_gates import payload_bytes
from streams.manifest import Manifest

HEADER_BYTES = 512  # approximate; only the size checks use it


class PlaceholderManifests:
    """The manifests of one synthetic run. Digests depend on the run name and the seed."""

    def __init__(self, opening: Opening, seed: int) -> None:
        self._opening = opening
        self._run: RunConfig = opening.run
        self._seed = seed

    def digest(self, label: str) -> bytes:
        """Changing a label changes the bytes of every synthetic tape."""
        return blake3(f"synthetic {self._run.name} {self._seed} {label}".encode()).digest()

    def delta(self, learner: str, incarnation: int, fragment: int, learner_step: int) -> Manifest:
        """A delta's manifest, with a realistic size."""
        codec = self._run.codecs.delta
        payload = payload_bytes(self._opening.layout, fragment, codec)
        label = f"delta {learner} life {incarnation} f{fragment} step {learner_step}"
        return Manifest(bytes=payload + HEADER_BYTES, digest=self.digest(label), codec=codec)

    def checkpoint(self, learner: str, incarnation: int, learner_step: int) -> Manifest:
        """A checkpoint's manifest, sized for two float32 moments per parameter."""
        elements = sum(tensor.elements for tensor in self._opening.layout.tensors)
        label = f"checkpoint {learner} life {incarnation} step {learner_step}"
        return Manifest(
            bytes=2 * 4 * elements + HEADER_BYTES, digest=self.digest(label), codec="raw"
        )

    def merged(self, round_number: int, fragment: int, version: int, kind: str) -> PreparedBlob:
        """Parameters, momentum or report of a merge, without any bytes."""
        codec = "msgpack" if kind == "report" else self._run.codecs.fragment
        size = 4 * self._opening.layout.elements(fragment) if kind != "report" else 0
        label = f"{kind} f{fragment} version {version} round {round_number}"
        manifest = Manifest(bytes=size + HEADER_BYTES, digest=self.digest(label), codec=codec)
        return PreparedBlob((), manifest)
