"""How long the others stall when a learner dies at the start or at the end of a run."""
