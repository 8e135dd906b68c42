"""Host copies from arrays, and their deltas as arrays."""

import torch

from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.tensors.anchors import HostCopy


def host_tensors(arrays):
    return HostTensors({name: torch.as_tensor(array) for name, array in arrays.items()})


def copy_of(base, live):
    return HostCopy(host_tensors(base), host_tensors(live))


def copy_with_delta(deltas):
    return copy_of(deltas, {name: torch.zeros(array.shape) for name, array in deltas.items()})


def difference(copy, name):
    base, live = copy.flat(name)
    return (base.float() - live.float()).view(copy.live[name].shape).numpy()
