"""How long a script's data is, and which of its samples a learner reads."""
