"""A machine as a replica of torchft, with time-outs that suit the network."""

from __future__ import annotations

import json
import socket
import time
from datetime import timedelta
from pathlib import Path
from threading import Event

import torch
import torch.distributed as dist
import torchft
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor
from torch.distributed.distributed_c10d import AllToAllOptions
from torch.utils._pytree import tree_flatten, tree_unflatten, treespec_dumps, treespec_loads
from torchft.checkpointing import CheckpointTransport

from benchmarks.failures.case import FREE_RECOVERY
from benchmarks.failures.machine import Machine

FAST_TIMEOUT = timedelta(seconds=2)  # five steps
SLOW_TIMEOUT = timedelta(seconds=3)  # the longest message takes 0.8 s
# A recovery takes 26 to 39 s on the slow link, and longer if several recover from one replica.
FAST_RECOVERY_TIMEOUT = timedelta(seconds=6)
SLOW_RECOVERY_TIMEOUT = timedelta(seconds=120)


class PromptGloo(torchft.ProcessGroupGloo):
    """Has a short time-out although a recovery is long.

    A connection that breaks within a message is often noticed only by the time-out.
    """

    def __init__(self, machine: Machine) -> None:
        is_slow = machine.case.has_slow_network
        self.has_slow_recovery = is_slow and machine.case.system != FREE_RECOVERY
        self.message_timeout = SLOW_TIMEOUT if is_slow else FAST_TIMEOUT
        self.is_new = True
        super().__init__(2 * SLOW_TIMEOUT if is_slow else FAST_TIMEOUT)  # for connecting

    def configure(self, *arguments: object) -> None:
        super().configure(*arguments)
        self.is_new = True

    def wait_for_recovery(self) -> None:
        """A replica recovers only at the start of a new quorum."""
        if self.is_new and self.has_slow_recovery:
            self.exchange(torch.zeros(self.size()), SLOW_RECOVERY_TIMEOUT)
        self.is_new = False

    def exchange(self, sent: Tensor, timeout: timedelta | None = None) -> Tensor:
        """Row i goes to rank i."""
        options = AllToAllOptions()
        options.timeout = timeout or self.message_timeout
        received = torch.empty_like(sent)
        self.alltoall_base(received, sent, [], [], options).wait()
        return received

    def allreduce(self, tensors: list[Tensor], options: dist.AllreduceOptions) -> dist.Work:
        self.wait_for_recovery()
        options.timeout = self.message_timeout
        return super().allreduce(tensors, options)


class Replica(torchft.Manager):
    """Register what a recovering replica needs with `register_state_dict_fn`."""

    def __init__(self, machine: Machine, group: PromptGloo, is_async: bool) -> None:
        self.group = group
        address = socket.gethostbyname(socket.gethostname())
        self.own_store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
        timeout = SLOW_RECOVERY_TIMEOUT if group.has_slow_recovery else FAST_RECOVERY_TIMEOUT
        is_free = machine.case.system == FREE_RECOVERY
        super().__init__(
            pg=group,
            load_state_dict=None,
            state_dict=None,
            min_replica_size=1,
            use_async_quorum=is_async,
            timeout=timeout,
            quorum_timeout=max(2 * timeout, timedelta(seconds=60)),
            rank=0,
            world_size=1,
            store_addr=address,
            store_port=self.own_store.port,
            replica_id=machine.name,
            hostname=address,
            init_sync=False,
            checkpoint_transport=SharedFolder(machine) if is_free else None,
        )

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """After an error, as in its recovery, it closes its connections so that no other waits."""
        if not (is_committed := super().should_commit(timeout)):
            self.group.abort()
        return is_committed


class SharedFolder(CheckpointTransport):
    """Hands a replica's state to another outside their links, as DDP gets its checkpoint."""

    def __init__(self, machine: Machine) -> None:
        self.stem = machine.folder / f"{machine.name}.state"

    def metadata(self) -> str:
        return str(self.stem)

    def send_checkpoint(
        self, dst_ranks: list[int], step: int, state_dict: dict, timeout: timedelta
    ) -> None:
        leaves, shape = tree_flatten(state_dict)
        tensors = {str(i): leaf.clone() for i, leaf in enumerate(leaves) if torch.is_tensor(leaf)}
        plain = [None if torch.is_tensor(leaf) else leaf for leaf in leaves]
        save_file(
            tensors, "state.tmp", {"shape": treespec_dumps(shape), "plain": json.dumps(plain)}
        )
        Path("state.tmp").replace(f"{self.stem}-{step}")

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> dict:
        path = Path(f"{metadata}-{step}")
        deadline = time.monotonic() + FAST_TIMEOUT.total_seconds()
        while not path.exists() and time.monotonic() < deadline:
            Event().wait(0.01)
        with safe_open(path, "pt") as file:
            metadata = file.metadata()
            leaves = json.loads(metadata["plain"])
            for index in file.offset_keys():
                leaves[int(index)] = file.get_tensor(index).clone()
        return tree_unflatten(leaves, treespec_loads(metadata["shape"]))
