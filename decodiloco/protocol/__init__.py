"""The run's state machine: events in, commands out. Every file here is pure."""
