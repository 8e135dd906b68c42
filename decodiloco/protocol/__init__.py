"""The run's state machine: events in, commands out. Every file here is pure.

Read `state` first. `machine` folds an event into it, `commands` derives what the leader has to do,
`admission` decides what an inbox message becomes, and `draft_events` turns both into new events.

A delta passes through these files in this order:

1. `commands` opens a round for a fragment, when `pace` says so.
2. `admission` and `delta_checks` validate a learner's answer, and `pending_deltas` records it.
3. `quorum` decides when the round's window closes, and `rounds` fixes the deltas that take part.
4. `merge_input` describes the merge, which `decodiloco.merge` computes.
5. `rounds` records the new version, `penalties` the verdicts, `token_accounts` the tokens.

Some stored names differ from the manual's words. `offer` is a submitted delta (`DeltaOffered`). An
`Adoption` records that a learner has applied a fragment's merged weights to its model. `opening` is
the run's manifest: its config, layout and initial weights. `said` is a sequence number, `speaker` a
sender, and `life` the id of an inbox or the incarnation of a sender.

docs/explanation/protocol.md has the rules in prose, and docs/glossary.md the symbols H, P and K.
"""
