"""A learner of several ranks. Rank 0, the root, talks to the run; its peers follow it."""
