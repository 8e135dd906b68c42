"""Keeps a script's schedulers at its position, and scales its optimizers' settings."""
