"""Retrains the learners of a tape and compares their deltas with the recorded ones."""
