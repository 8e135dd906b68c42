"""The syncer: orders learner messages, merges deltas and writes the tape."""
