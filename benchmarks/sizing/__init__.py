"""Measurements behind docs/explanation/sizing.md."""
