"""Finds a run, connects to its tape and store, checks the tape, and waits while a server fails."""
