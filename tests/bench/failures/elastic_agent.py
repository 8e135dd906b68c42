"""`torchrun --start-method fork --run-path`, as if each machine had cores of its own.

A forked worker has torch already, but its optimizer imports `torch._dynamo`. Eight workers would
do that at once on shared cores. So the agent imports it, and a restarted worker sleeps instead for
the CPU time that this took. For the same reason, the agent does not inspect its stack for logs.
"""

import signal
import time
from importlib import import_module
from threading import Event

from torch.distributed import run
from torch.distributed.elastic.rendezvous import dynamic_rendezvous

if __name__ == "__main__":
    began = time.process_time()
    import_module("torch._dynamo")
    import_seconds = time.process_time() - began
    run_script = run.run_script_path

    def run_after_import(*arguments):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the inherited handler waits for gloo
        Event().wait(import_seconds)
        run_script(*arguments)

    run.run_script_path = run_after_import
    dynamic_rendezvous.get_method_name = str
    run.main()
