"""Deterministic simulation: the shipped syncer, merger and learner in virtual time, with faults."""
