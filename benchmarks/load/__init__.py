"""Simulated learners that put load on a real syncer."""
