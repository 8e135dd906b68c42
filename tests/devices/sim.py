"""A strict asynchronous accelerator, "sim", with two devices, for a CPU build of torch.

Importing this module changes the process for good. Kernels run at once, on the CPU; what a GPU
would do later is checked with a vector clock for each stream:

- Mixed devices, `.numpy()` and memory that two streams use without an order raise RuntimeError.
- An asynchronous copy to the host holds NaN until the host has waited for it.
- `LOG` has what a GPU would get wrong silently, and what would stall the main thread.
- Pinned memory and the device's own run out at the limits in `LOG`.
- CUDA_VISIBLE_DEVICES hides devices, and `graph` records kernels as a CUDA graph does.

`sim_libraries` adds what NCCL, bitsandbytes and CUDA's generators do.
"""

import itertools
import os
import sys
import threading
import time
import types
import weakref
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

VISIBLE = [each for each in os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",") if each]
DEVICES = [*range(len(VISIBLE))]
CPU, aten = torch.device("cpu"), torch.ops.aten


@dataclass
class Log:
    waits: Counter = field(default_factory=Counter)  # of the main thread, by line of decodiloco
    pinnings: Counter = field(default_factory=Counter)  # the same for new pinned memory
    faults: list = field(default_factory=list)
    contexts: set = field(default_factory=set)  # the devices that would have a CUDA context
    random_states: dict = field(default_factory=dict)
    pinned_bytes: int = 0  # including the allocator's cache
    pinned_bytes_max: float = float("inf")
    device_bytes_max: float = float("inf")
    device_seconds: float = 0.0  # what the main thread spent on work that a GPU does by itself
    error: str = ""  # once set, every call fails, as after a device-side assert


LOG = Log()
_ticks, _lock = itertools.count(1), threading.RLock()
_awaited = {}  # by stream, the newest tick that the host has waited for
_copies = []  # to the host, not yet awaited
_cached = Counter()  # free pinned blocks by size
_freed_blocks = []  # finalizers may run at any moment, so they only append
_pinned_ranges = {}  # the end of each block in use, by its address
_allocated = {}  # the bytes of each storage on a device
_launched = {}  # by stream, the tick of its newest kernel


class _Thread(threading.local):
    def __init__(self):
        self.device, self.streams, self.has_waited = 0, {}, False
        self.graph = None  # the kernels captured so far


_thread = _Thread()


def _note(counter, what):
    frame = sys._getframe()
    while frame and not frame.f_globals.get("__name__", "").startswith("decodiloco."):
        frame = frame.f_back
    if frame and threading.current_thread() is threading.main_thread():
        counter[f"{frame.f_globals['__name__']}.{frame.f_code.co_name}: {what}"] += 1


def _touch(index):
    if LOG.error:
        raise RuntimeError(LOG.error)
    LOG.contexts.add(index)


def _index(device):
    index = getattr(torch.device(device) if isinstance(device, str) else device, "index", device)
    if index not in (None, *DEVICES):
        raise RuntimeError(f"sim: invalid device ordinal {index}")
    return _thread.device if index is None else index


def _join(clock, other):
    clock.update({key: max(at, clock.get(key, 0)) for key, at in other.items()})


class Event:
    def __init__(self, *_, **__):
        self.seen, self.queries, self.index = {}, 0, None

    def record(self, stream=None):
        stream = stream or current_stream()
        _touch(stream.device.index)
        with _lock:
            self.seen, self.index = {**stream.seen, stream: next(_ticks)}, stream.device.index
        return self

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def query(self):
        """The device is always behind the host at the first query."""
        self.queries += 1
        return self.queries > 1 and self.complete()

    def synchronize(self):
        _touch(_thread.device)
        _note(LOG.waits, "event")
        self.complete()

    def complete(self):
        _touch(self.index)
        with _lock:
            _join(_awaited, self.seen)
            for copy in [each for each in _copies if each.at <= _awaited.get(each.stream, 0)]:
                copy.host.copy_(copy.values)
            _copies[:] = [each for each in _copies if each.at > _awaited.get(each.stream, 0)]
        return True


class Stream:
    def __init__(self, device=None, priority=0):
        self.device, self.seen, self.freed = torch.device("sim", _index(device)), {}, []
        self.stream_id, self.device_index, self.device_type = 0, self.device.index, 0  # for FSDP2

    def record_event(self, event=None):
        return (event or Event()).record(self)

    def wait_event(self, event):
        if _thread.graph is not None:
            raise RuntimeError("sim: dependency created on uncaptured work in another stream")
        _touch(self.device.index)
        with _lock:
            _join(self.seen, event.seen)

    def wait_stream(self, other):
        self.wait_event(other.record_event())

    def synchronize(self):
        _note(LOG.waits, "stream")
        self.record_event().complete()

    def follows(self, other, at):
        return other is self or at <= max(self.seen.get(other, 0), _awaited.get(other, 0))


def current_stream(device=None):
    index = _index(device)
    return _thread.streams.get(index) or _default_streams[index]


def set_device(chosen):
    _thread.device = _index(chosen)
    LOG.contexts.add(_thread.device)


@contextmanager
def device(chosen):
    """Like CUDA's, it creates no context on the device that it returns to."""
    before = _thread.device
    set_device(chosen)
    try:
        yield
    finally:
        _thread.device = before


@contextmanager
def stream(chosen):
    """Like CUDA's, it selects the device that it returns to."""
    index, before = chosen.device.index, _thread.device
    outer, _thread.streams[index] = current_stream(index), chosen
    set_device(index)
    try:
        yield
    finally:
        _thread.streams[index] = outer
        set_device(before)


def _use(tensor, now, writes):
    """Every earlier write on another stream must be awaited; before a write, every read too."""
    memory = tensor.untyped_storage()
    if not hasattr(memory, "uses"):
        memory.uses = types.SimpleNamespace(home=now, writes={}, reads={}, recorded=set())
        if not (isinstance(tensor, SimTensor) or hasattr(memory, "is_page_locked")):
            weakref.finalize(memory, _check_awaited, memory.uses).atexit = False
        if isinstance(tensor, SimTensor):
            _allocate(memory)
            weakref.finalize(memory, now.freed.append, memory.uses).atexit = False
            while now.freed:
                _check_reuse(now.freed.pop())
    uses = memory.uses
    earlier = [*uses.writes.items(), *(uses.reads.items() if writes else ())]
    if not all(now.follows(other, at) for other, at in earlier):
        raise RuntimeError("sim: two streams use this memory without an order")
    (uses.writes if writes else uses.reads)[now] = _launched[now] = next(_ticks)


def memory_allocated(chosen=None):
    return sum(_allocated.copy().values())


def is_busy():
    return any(at > _awaited.get(each, 0) for each, at in _launched.copy().items())


def _allocate(memory):
    is_limited = LOG.device_bytes_max < float("inf")
    if is_limited and memory_allocated() + memory.nbytes() > LOG.device_bytes_max:
        raise torch.OutOfMemoryError(
            f"sim out of memory. Tried to allocate {memory.nbytes()} bytes"
        )
    _allocated[key := object()] = memory.nbytes()
    weakref.finalize(memory, _allocated.pop, key).atexit = False


def _check_awaited(uses):
    """Torch delays the reuse of a pinned block for its copies, but not of a view through numpy."""
    if any(at > _awaited.get(each, 0) for each, at in [*uses.reads.items(), *uses.writes.items()]):
        LOG.faults.append("sim: pinned memory is freed during its copy")


def _check_reuse(uses):
    """The allocator may give freed memory to the next tensor of the same stream."""
    for other, at in [*uses.reads.items(), *uses.writes.items()]:
        if other not in uses.recorded and not uses.home.follows(other, at):
            LOG.faults.append("sim: memory is reused while another stream uses it")


class SimTensor(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, held, index):
        place = {"dtype": held.dtype, "device": f"sim:{index}"}
        self = torch.Tensor._make_wrapper_subclass(
            cls, held.shape, held.stride(), held.storage_offset(), **place
        )
        self.held = held
        return self

    def untyped_storage(self):
        return self.held.untyped_storage()

    def data_ptr(self):
        return self.held.data_ptr()

    def record_stream(self, other):
        self.untyped_storage().uses.recorded.add(other)

    def __repr__(self):
        return f"sim({self.held})"

    @classmethod
    def __torch_dispatch__(cls, op, kinds, args=(), kwargs=None):
        return _dispatch(op, *args, **(kwargs or {}))


@contextmanager
def graph():
    """Its value replays the block's kernels, with their addresses and scalars and no Python."""

    def replay():
        for op, args, kwargs, results in kernels:
            with torch.no_grad():
                for kept, new in zip(results, tree_leaves(op(*args, **kwargs)), strict=False):
                    kept.copy_(new)

    synchronize()
    kernels = _thread.graph = []
    try:
        yield replay
    finally:
        _thread.graph = None


def synchronize(chosen=None):
    current_stream(chosen).synchronize()
    for each in [x for x in _launched.copy() if x.device.index == _index(chosen)]:
        each.record_event().complete()


def _dispatch(op, *args, **kwargs):
    if _thread.graph is not None and not op.is_view:
        result = None if op._schema.is_mutable else _run(op, args, kwargs)
        _thread.graph.append((op, args, kwargs, [] if result is None else tree_leaves(result)))
        return args[0] if result is None and op._schema.returns else result
    begun, _thread.has_waited = time.thread_time(), False
    result = _run(op, args, kwargs)
    if threading.current_thread() is threading.main_thread() and not _thread.has_waited:
        LOG.device_seconds += time.thread_time() - begun
    return result


def _wait(now, what):
    if _thread.graph is not None:
        raise RuntimeError("sim: operation not permitted when stream is capturing")
    _note(LOG.waits, what)
    _thread.has_waited = True
    now.record_event().complete()


def _run(op, args, kwargs):
    if op is aten._copy_from.default:
        return _copy(args[1], args[0], *args[2:])
    if op is aten.copy_.default:
        return _copy(*args, **kwargs)
    tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
    target = kwargs.get("device") or next(x.device for x in tensors if isinstance(x, SimTensor))
    if op is aten._to_copy.default and target != args[0].device:
        is_async = bool(kwargs.get("non_blocking"))
        place = {"dtype": kwargs.get("dtype") or args[0].dtype, "device": target}
        result = _run(aten.empty.memory_format, (args[0].shape,), place)
        return _copy(_pin(result) if is_async and target == CPU else result, args[0], is_async)
    places = {each.device for each in tensors if each.ndim or isinstance(each, SimTensor)}
    if len(places) > 1 and "index" not in str(op) and op.namespace != "c10d":
        raise RuntimeError(f"{op}: expected all tensors on one device, found {places}")
    now = current_stream(None if target == CPU else target)
    named = dict(zip((each.name for each in op._schema.arguments), args, strict=False)) | kwargs
    outputs = [x.name for x in op._schema.arguments if x.alias_info and x.alias_info.is_write]
    written = {id(each) for each in tree_leaves([named.get(name) for name in outputs])}
    if not op.is_view and target != CPU:
        _touch(now.device.index)
    with _lock:
        for each in () if op.is_view or "empty" in str(op) else tensors:
            if isinstance(each, SimTensor):
                _use(each, now, id(each) in written)
    if op in (aten._local_scalar_dense.default, aten.equal.default, aten.nonzero.default):
        _wait(now, "scalar")
    is_pinned = kwargs.pop("pin_memory", False)
    given = {id(getattr(each, "held", each)): each for each in tensors}

    def wrap(value):
        if not isinstance(value, torch.Tensor) or (id(value) in given and not op.is_view):
            return given.get(id(value), value)
        if target == CPU:
            return _pin(value) if is_pinned else value
        result = SimTensor(value, now.device.index)
        if not op.is_view:
            with _lock:
                _use(result, now, True)
        return result

    return tree_map(wrap, op(*tree_map(_unwrap, args), **tree_map(_unwrap, kwargs)))


def _unwrap(value):
    return CPU if isinstance(value, torch.device) else getattr(value, "held", value)


def _copy(into, source, non_blocking=False):
    host = next((each for each in (into, source) if not isinstance(each, SimTensor)), None)
    now = current_stream((source if host is into else into).device)
    _touch(now.device.index)
    with _lock:
        for each in (source, into):
            if each is not host or _is_pinned(each):
                _use(each, now, each is into)
        if host is not None and not (non_blocking and _is_pinned(host)):
            kind = "pinned" if _is_pinned(host) else "pageable"
            _wait(now, f"copy {'to' if host is into else 'from'} {kind} memory")
        elif host is into:
            values = source.held.clone()
            _copies.append(
                types.SimpleNamespace(stream=now, at=next(_ticks), host=into, values=values)
            )
            return into.fill_(float("nan") if into.is_floating_point() else 77)
        elif host is source:  # `_use` has checked that this stream follows a copy into it
            pending = [each for each in _copies if each.host.data_ptr() == source.data_ptr()]
            source = pending[-1].values if pending else source
    _unwrap(into).copy_(_unwrap(source))
    return into


def _pin(tensor):
    """Accounts as torch's allocator does: rounds up to a power of two, and keeps what is freed."""
    memory = tensor.untyped_storage()
    size = 1 << max(0, memory.nbytes() - 1).bit_length()
    if size > 64:  # a result of `to` is pinned under its own device
        _touch(_thread.device)
    with _lock:
        while _freed_blocks:
            _cached[_freed_blocks.pop()] += 1
        if _cached[size]:
            _cached[size] -= 1
        elif LOG.pinned_bytes + size > LOG.pinned_bytes_max:
            raise RuntimeError("sim: out of memory to pin")
        else:
            LOG.pinned_bytes += size
            _note(LOG.pinnings, size)
    memory.is_page_locked = True
    _pinned_ranges[memory.data_ptr()] = memory.data_ptr() + memory.nbytes()
    weakref.finalize(memory, _pinned_ranges.pop, memory.data_ptr(), None).atexit = False
    weakref.finalize(memory, _freed_blocks.append, size).atexit = False
    return tensor


def _is_pinned(tensor, *_):
    """The driver knows it by its address."""
    at, ranges = tensor.untyped_storage().data_ptr(), _pinned_ranges.copy().items()
    return not tensor.numel() or any(start <= at < stop for start, stop in ranges)


def _empty_host_cache():
    with _lock:
        while _freed_blocks:
            _cached[_freed_blocks.pop()] += 1
        LOG.pinned_bytes -= sum(_cached.elements())
        _cached.clear()


def _get_device_properties(chosen=None):
    uuid = f"GPU-{VISIBLE[_index(chosen)]}"
    return types.SimpleNamespace(name="Simulated GPU", uuid=uuid, total_memory=2**34)


def _empty(*args, pin_memory=False, _plain=torch.empty, **kwargs):
    return _pin(_plain(*args, **kwargs)) if pin_memory else _plain(*args, **kwargs)


def _get_rng_state(chosen=None):
    _touch(_index(chosen))
    return LOG.random_states.get(_index(chosen), torch.zeros(16, dtype=torch.uint8)).clone()


def _manual_seed_all(seed):
    state = torch.full((16,), seed % 256, dtype=torch.uint8)
    LOG.random_states.update(dict.fromkeys(DEVICES, state))


module = types.ModuleType("torch.sim")
vars(module).update(
    Stream=Stream,
    Event=Event,
    stream=stream,
    device=device,
    current_stream=current_stream,
    set_device=set_device,
    current_device=lambda: _thread.device,
    device_count=lambda: len(DEVICES),
    is_available=lambda: True,
    is_initialized=lambda: True,
    _is_in_bad_fork=lambda: False,
    manual_seed_all=_manual_seed_all,
    synchronize=synchronize,
    graph=graph,
    is_current_stream_capturing=lambda: _thread.graph is not None,
    memory_allocated=memory_allocated,
    get_device_properties=_get_device_properties,
    get_rng_state=_get_rng_state,
    set_rng_state=lambda state, chosen=None: LOG.random_states.update({_index(chosen): state}),
    get_amp_supported_dtype=lambda: [torch.bfloat16],
)
_setup_privateuseone_for_python_backend("sim", backend_module=module)
_default_streams = [Stream(index) for index in DEVICES]
_library = torch.library.Library("aten", "IMPL")
for _op in (
    aten.empty.memory_format,
    aten.empty_strided.default,
    aten._copy_from.default,
    aten.arange.default,
    aten.arange.start,
    aten.arange.start_step,
):
    _library.impl(_op, partial(_dispatch, _op), "PrivateUse1")
torch.empty = _empty
torch.accelerator.empty_host_cache = _empty_host_cache
torch.Tensor.is_pinned = _is_pinned
torch.Tensor.pin_memory = lambda self: self if _is_pinned(self) else _pin(self.clone())
torch.__future__.set_swap_module_params_on_conversion(True)
torch.autograd.set_multithreading_enabled(False)
