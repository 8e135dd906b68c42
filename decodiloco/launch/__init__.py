"""The launcher: `decodiloco up` and `demo` run a whole cluster on one machine.

up, demo    the commands: check the run's folder, then start a `Cluster`
cluster     what every run needs, in order: servers, syncers, the copies of the tape
built_in, user_script
            the two workloads: what creates the run and trains in it
check       a short trial of a script, as a third workload
"""
