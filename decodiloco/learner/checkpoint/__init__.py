"""A learner's optimizer and random state: its format, writer and reader."""
