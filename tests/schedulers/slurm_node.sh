#!/usr/bin/env bash
# A SLURM cluster of one node. Only for namespaces.py: it mounts over /run.
set -euo pipefail
[ $$ = 1 ] || { echo "$0 must be the first process of new namespaces" >&2; exit 2; }
exec 3>&1 >&2

hostname localhost
ip link set lo up
# SLURM resolves no name on a machine that has only a loopback address.
ip link add bridge0 type bridge
ip address add 10.88.0.1/24 dev bridge0
ip link set bridge0 up
mount -t tmpfs tmpfs /run
mkdir /run/munge /run/slurmctld /run/slurmd

cat >"$SLURM_CONF" <<END
ClusterName=one
SlurmctldHost=localhost(127.0.0.1)
SlurmUser=root
StateSaveLocation=/run/slurmctld
SlurmdSpoolDir=/run/slurmd
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
PropagateResourceLimits=NONE
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
# A requeued task waits for its credential to expire, by default two minutes.
AuthInfo=cred_expire=10
NodeName=localhost NodeAddr=127.0.0.1 CPUs=16 RealMemory=66000
PartitionName=all Nodes=ALL Default=YES State=UP
END

start() { "$@" >"$1.log" 2>&1 3>&- & }

mungekey --create --keyfile /run/munge/key
start munged --foreground --force --key-file /run/munge/key --seed-file /run/munge/seed
until [ -S /run/munge/munge.socket.2 ]; do
  ((SECONDS < 60)) || { tail munged.log; exit 1; }
  sleep 0.1
done
start slurmctld -D
start slurmd -D

echo ready >&3
read -r || true
