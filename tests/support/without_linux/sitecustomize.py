"""With this folder on PYTHONPATH, a process lacks the names that Python lacks on macOS."""

import ctypes
import mmap
import os
import select
import signal
import socket

LINUX_ONLY = {
    os: "pipe2 sched_getaffinity sched_setaffinity fdatasync posix_fadvise posix_fallocate "
    "memfd_create pidfd_open eventfd getrandom splice copy_file_range O_DIRECT O_TMPFILE O_PATH",
    mmap: "MADV_HUGEPAGE MADV_DONTFORK MAP_POPULATE",
    select: "epoll",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo SIGRTMIN",
    socket: "TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK SO_PEERCRED",
}
for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count

_find_symbol = ctypes.CDLL.__getitem__


def _find_portable_symbol(library, name):
    if name in ("prctl", "malloc_trim", "mallopt"):
        raise AttributeError(name)
    return _find_symbol(library, name)


ctypes.CDLL.__getitem__ = _find_portable_symbol
