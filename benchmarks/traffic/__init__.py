"""The bytes that a learner sends and receives."""
