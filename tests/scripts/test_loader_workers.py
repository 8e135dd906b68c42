"""A loader's worker prints no traceback about a script that was stopped at an awkward moment."""

import subprocess
import sys

import pytest

SCRIPT = """
import os, shutil, socket, torch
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
os.mkdir(folder)  # for the script's own exit
"""


@pytest.mark.long
def test_a_worker_is_quiet_about_an_interrupted_transfer_and_its_scripts_earlier_exit():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True)

    assert (done.returncode, done.stderr) == (0, "")


UNGUARDED = """
import multiprocessing
from decodiloco.session.run_entry import join_member

if __name__ != "__main__":
    join_member(None, "a", None, None, None)
multiprocessing.Process().start()
"""


@pytest.mark.long
def test_a_process_that_imports_an_unguarded_script_does_not_join_in_its_place(tmp_path):
    (script := tmp_path / "train.py").write_text(UNGUARDED)

    done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=120)

    assert 'put the training below `if __name__ == "__main__":`' in done.stderr
