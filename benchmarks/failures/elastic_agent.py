"""`torchrun --start-method fork --run-path`, with two changes that are both in its favour.

It restarts as if each machine had cores of its own. A forked worker has torch already, but its
optimizer imports `torch._dynamo`, and eight would do that at once on shared cores. So the agent
imports it, and a worker sleeps instead for the CPU time that this took. For the same reason, the
agent does not inspect its stack for logs.

It repeats a rendezvous in which a machine has died. Otherwise that ends the whole job.
"""

import signal
import time
from contextlib import suppress
from importlib import import_module
from threading import Event

from torch.distributed import DistError, run
from torch.distributed.elastic.agent.server import SimpleElasticAgent
from torch.distributed.elastic.rendezvous import dynamic_rendezvous

run_script, meet = run.run_script_path, SimpleElasticAgent._rendezvous


def run_after_import(*arguments):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the inherited handler waits for gloo
    Event().wait(import_seconds)
    run_script(*arguments)


def meet_until_done(*arguments):
    while True:
        with suppress(DistError):
            return meet(*arguments)


if __name__ == "__main__":
    began = time.process_time()
    import_module("torch._dynamo")
    import_seconds = time.process_time() - began
    run.run_script_path = run_after_import
    SimpleElasticAgent._rendezvous = meet_until_done
    dynamic_rendezvous.get_method_name = str
    run.main()
