"""`python -m tests.support.strained_gateway STRAINS FOLDER LISTEN`: a gateway on a poor machine.

STRAINS is JSON. `times` replaces time-outs. The disk syncs `bytes_per_second`, has `free_bytes`,
fails each sync with `errno`, and links no file while the file `gate` exists.
"""

import json
import os
import runpy
import shutil
import sys
import threading
import time
from pathlib import Path

from decodiloco.config import times

strains = json.loads(sys.argv.pop(1))
vars(times).update(strains.get("times", {}))
real_fsync, real_link, real_usage = os.fsync, os.link, shutil.disk_usage
synced_bytes, disk = {}, threading.Lock()


def fsync(descriptor):
    if "errno" in strains:
        raise OSError(strains["errno"], os.strerror(strains["errno"]))
    with disk:
        status = os.fstat(descriptor)
        new_bytes = 512 * status.st_blocks - synced_bytes.get(status.st_ino, 0)
        synced_bytes[status.st_ino] = 512 * status.st_blocks
        time.sleep(max(0, new_bytes) / strains.get("bytes_per_second", float("inf")))
    real_fsync(descriptor)


def link(source, target):
    while "gate" in strains and Path(strains["gate"]).exists():
        Path(f"{strains['gate']}.reached").touch()
        time.sleep(0.02)
    real_link(source, target)


def disk_usage(path):
    usage = real_usage(path)
    return usage._replace(free=strains.get("free_bytes", usage.free))


os.fsync, os.link, shutil.disk_usage = fsync, link, disk_usage
runpy.run_module("decodiloco.gateway", run_name="__main__")
