"""Prometheus metrics of a run, served by a process that follows its tape."""
