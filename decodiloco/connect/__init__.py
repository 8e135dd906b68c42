"""Finds a run, connects to its tape and store, and checks that the tape is current."""
