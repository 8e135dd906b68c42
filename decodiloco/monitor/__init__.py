"""Readers of a run that change nothing: status, metrics and trackers."""
