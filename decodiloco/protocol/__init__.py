"""The run's state machine: events in, commands out. Every file here is pure.

Read `state` first. `machine` folds an event into it, `commands` derives what the leader has to do,
`admission` decides what an inbox message becomes, and `draft_events` turns both into new events.
"""
