"""The script's position as a pure state machine: no torch, no clock and no run."""
