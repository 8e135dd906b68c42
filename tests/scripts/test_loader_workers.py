"""A loader's worker prints no traceback about a script that was stopped at an awkward moment."""

import subprocess
import sys

import pytest

SCRIPT = """
import shutil, socket, torch
from multiprocessing import resource_sharer, util
from decodiloco.session.data.loader_workers import shield_workers

def with_address(row):
    return resource_sharer.DupFd(2)._id[0], torch.zeros(1)

shield_workers()
folder = util.get_temp_dir()
batches = iter(torch.utils.data.DataLoader(
    range(9), None, num_workers=1, collate_fn=with_address, multiprocessing_context="fork"
))
address, _ = next(batches)
with socket.socket(socket.AF_UNIX) as transfer:  # an exception interrupts the transfer of a batch
    transfer.connect(address)
next(batches)
shutil.rmtree(folder)  # the script exits first, as it may once its fork server has died
del batches
"""


@pytest.mark.long
def test_a_worker_is_quiet_about_an_interrupted_transfer_and_its_scripts_earlier_exit():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True)

    assert (done.returncode, done.stderr) == (0, "")
