"""Faults that `up` and `demo` inject into the processes that they have started."""
