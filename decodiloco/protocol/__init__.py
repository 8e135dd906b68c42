"""The run's state machine: events in, commands out. Every file here is pure.

Read `state` first. `machine` folds an event into it, `commands` derives what the leader has to do,
`admission` decides what an inbox message becomes, and `draft_events` turns both into new events.

Three names follow the stored events. An *offer* is a delta that a learner has submitted
(`DeltaOffered`). An *adoption* records that a learner has applied a fragment's merged weights to
its model. The *opening* is the run's manifest: its config, layout and initial weights.

As in the paper, H is the number of inner steps between two versions of a fragment, P the number of
fragments and K the quorum. A *cycle* is P rounds, in which every fragment is merged once. See
docs/explanation/protocol.md for the rules in prose.
"""
