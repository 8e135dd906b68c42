"""What a run of a Hugging Face model stores at its creation, besides the trained weights.

`run.model.files` is the digest of an index, which has the digest of each file. So `RunOpened`
determines all of them, and no later process needs the hub or the opener's folder.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from blake3 import blake3
from pydantic import Field, TypeAdapter, ValidationError

from decodiloco.config import RunConfig
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from streams.sanitize import describe_first_error

FOLDER = "folder/"  # config and tokenizer files, as in the model's folder
FROZEN = "tensors/frozen.safetensors"  # the rest of the state dict: buffers, frozen parameters
FILE_BYTES_MAX = 4 * 2**30

# Names become paths of an export, so no part is empty or begins with a dot.
NAME_PATTERN = r"^[a-z]+(/\w[\w .+-]*){1,2}$"
_Name = Annotated[str, Field(pattern=NAME_PATTERN)]
_Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
_INDEX = TypeAdapter(dict[_Name, _Digest])


class ModelFiles:
    """The stored files of a run; none without `model.from`. Raises BlobMissing or BlobCorrupt."""

    def __init__(self, store: BlobStore, run: RunConfig) -> None:
        self._store = store
        self._run = run.name
        self._index_digest = run.model.files
        index = self._read("index", run.model.files) if run.model.files else b"{}"
        try:
            self._digests = _INDEX.validate_json(index)
        except ValidationError as error:
            raise BlobCorrupt(
                f"run {run.name}: invalid index of model files: {describe_first_error(error)}"
            ) from None

    def read(self, name: str) -> bytes:
        """One file, checked against its digest."""
        if name not in self._digests:
            raise BlobMissing(
                f"run {self._run} has no model file {name}; `decodiloco open` stores it for a "
                "config with run.model.from"
            )
        return self._read(name, self._digests[name])

    def folder(self) -> dict[str, bytes]:
        """The files of a Hugging Face folder without its weights, by their paths in it."""
        names = (name for name in self._digests if name.startswith(FOLDER))
        return {name.removeprefix(FOLDER): self.read(name) for name in names}

    def verify(self) -> int:
        """Checks all files and returns their size in bytes."""
        return sum(len(self.read(name)) for name in self._digests)

    def copy_to(self, store: BlobStore, run: str) -> None:
        """Stores all files for another run, one at a time."""
        index = {"index": self._index_digest} if self._index_digest else {}
        for name, digest in (self._digests | index).items():
            store.put(_key(run, digest), [self._read(name, digest)])

    def _read(self, name: str, digest: str) -> bytes:
        """Reads the file with this digest; a mismatch is retried once, bypassing caches."""
        key = _key(self._run, digest)
        size = self._store.size(key)
        if size is None:
            raise BlobMissing(f"blob {key} (model file {name}) is not in {self._store.url}")
        for bypass_cache in (False, True):
            payload = bytes(self._store.read(key, 0, min(size, FILE_BYTES_MAX), bypass_cache))
            if blake3(payload).hexdigest() == digest:
                return payload
        raise BlobCorrupt(
            f"blob {key} (model file {name}) in {self._store.url} does not match its digest"
        )


def store_model_files(store: BlobStore, run: str, files: Mapping[str, bytes]) -> str:
    """Stores a model's files under their digests, then an index from file name to digest.

    Returns the index's digest, which is the value of the setting `run.model.files`.
    """

    def put(payload: bytes) -> str:
        assert len(payload) <= FILE_BYTES_MAX
        digest = blake3(payload).hexdigest()
        store.put(_key(run, digest), [payload])
        return digest

    index = _INDEX.validate_python({name: put(files[name]) for name in sorted(files)})
    return put(_INDEX.dump_json(index))


def _key(run: str, digest: str) -> str:
    return prefixes_of(run)["model"] + digest[:16]
