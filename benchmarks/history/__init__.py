"""What a run writes and keeps, and what can be rebuilt from it."""
