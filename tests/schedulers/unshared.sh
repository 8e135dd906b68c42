#!/usr/bin/env bash
# Runs an `unshare` command, then removes the one thing that outlives its namespaces: the control
# groups of pods. Those that were there before are kept, and so is any that has a process.
groups() { find /sys/fs/cgroup -depth -type d -path '*/k8s.io*' 2>/dev/null; }

before=$(groups)
"$@"
groups | grep -vxFf <(echo "$before") | xargs -r rmdir
