"""Lets rank 0 read a sharded model one whole tensor at a time, to open a run with it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from decodiloco.config.times import RANK_LOAD_SECONDS_MAX
from decodiloco.fragments.trained_tensors import TrainedTensors
from decodiloco.learner.ranks.sharding import PeerSharding, RootSharding
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.store.tensors import Floats


def open_on_root(
    wire: Wire, trained: TrainedTensors, open_run: Callable[[TrainedTensors], None]
) -> None:
    """Call it on all ranks. They return when rank 0 has run `open_run`, or raise its error."""
    with wire.collective("open_run", RANK_LOAD_SECONDS_MAX):
        if wire.group.rank:
            peer = PeerSharding(wire, trained.tensors)
            while request := wire.receive(Channel.STEP, [0])[0]:
                peer.send(Channel.STEP, trained.read(*request))
        else:
            root = RootSharding(wire, trained.tensors)

            def gather(name: str) -> Floats:
                wire.send(Channel.STEP, root.senders(name), name)
                return root.gather(Channel.STEP, name, trained.read(name))

            open_run(replace(trained, read=gather))
            wire.send(Channel.STEP, wire.peers)
    wire.finish()
