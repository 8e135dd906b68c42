"""Seeded mutation fuzzing: every parser must return a value or raise a typed error.

`make fuzz` runs the full case counts; the tests here run a small sample of each target.
"""
