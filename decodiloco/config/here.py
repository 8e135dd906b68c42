"""`[here]`: the settings of one machine. They are not on the tape."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from decodiloco.config.table import ConfigTable, Positive, WholePositive
from decodiloco.config.times import HANG_SECONDS
from streams.address import add_key_files
from streams.event_parts import Name


class HereConfig(ConfigTable):
    """Settings of this machine: addresses, keys, region and threads. Not hashed."""

    nats: str = Field(
        "nats://127.0.0.1:4222",
        repr=False,  # it may contain a password
        description="Address of the NATS server, nats:// or wss://; for a cluster, a list with "
        "commas.",
    )
    nats_key: str | None = Field(
        None,
        description="File with this machine's key, written by `decodiloco keys`; not needed for a "
        "server without authentication.",
    )
    nats_ca: str | None = Field(
        None,
        description="File with the certificate authority of the NATS server's certificate; enables "
        "TLS.",
    )
    store: str = Field(
        description="Address of the store: file:///folder, memory://name, or a bucket and prefix "
        "after s3://, gs:// or az://."
    )
    store_endpoint: str | None = Field(
        None,
        description="Endpoint of an S3 server other than AWS; `https://{bucket}.host` selects "
        "virtual-host addressing. Credentials come from botocore.",
    )
    disk: str | None = Field(
        None,
        description="Folder on this machine for a learner's checkpoints and its copy of the merged "
        "model, for snapshots of the tape, and for what exceeds `cache_mb`. Default: `decodiloco` "
        "in `$XDG_CACHE_HOME` or `~/.cache`.",
    )
    region: Name = Field("home", description="Region whose inbox this machine sends to.")
    id: Name | None = Field(None, description="Id of this learner or syncer (`--id`).")
    threads: int = Field(
        1,
        ge=1,
        le=1024,
        description="Threads of torch, or of each merge of a syncer or merger. By default, a merge "
        "has one for each core that its process may use, up to 16.",
    )
    batch_size_max: WholePositive | None = Field(
        None,
        description="Maximum batch size on each device of this machine, for a script with "
        "`split_batches=True`.",
    )
    hang_seconds: Positive = Field(
        HANG_SECONDS,
        description="A script is restarted after this long without progress, and reported after a "
        "tenth of it. One that computes, evaluates or has had long pauses gets longer.",
    )
    cache_mb: Annotated[int, Field(ge=0, le=10**9)] | Literal["auto"] = Field(
        "auto",
        description="Memory in which a syncer or merger keeps weights and outer state, which take "
        "10 bytes per parameter. What does not fit goes to `disk`. `auto` is a quarter of what is "
        "free at its start.",
    )
    device: str = Field(
        "cpu",
        description="Device of the built-in trainer: `cpu`, `cuda` (a GPU for each rank), "
        "`cuda:1`, or a list such as `cuda:2,cuda:3`. `auto`, which `init` and invitations set, "
        "takes GPUs if there are any.",
    )
    parallel: Literal["ddp", "fsdp"] = Field(
        "ddp",
        description="How the built-in trainer uses several ranks: replicas (DDP) or shards "
        "(FSDP2).",
    )
    text: Literal["files", "run"] = Field(
        "files",
        description="Where the built-in trainer finds its text: in the files of training.data, or "
        "only in the run's store, which `decodiloco tokenize` fills. An invitation sets `run`.",
    )
    fork_of: Name | None = Field(
        None,
        description="Set by `decodiloco fork`: if the store lacks the fork, no new run is created "
        "in its place.",
    )
    accept_changed_text: bool = Field(
        False,
        description="Continue although the training text has changed since this learner last ran.",
    )

    @property
    def nats_endpoint(self) -> str:
        """The server's address with key and CA file as query parameters, for `connect`."""
        return add_key_files(self.nats, self.nats_key, self.nats_ca)
