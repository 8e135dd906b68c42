"""The state of a run and its events, as text and as JSON."""
