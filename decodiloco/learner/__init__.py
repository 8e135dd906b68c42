"""A learner: it trains, submits deltas and applies merged weights without waiting for the network.

It reaches the syncer only through messages and blobs. `machine` decides what to do, `core` does it
to the `tensors`, `transport` and `transfers` do the I/O, and `membership` serves the session.

A *boundary* is the moment between two optimizer steps. There the learner *copies* a fragment to
host memory. The fragment's *anchor* is the merged version that it last applied, and its *delta* is
the anchor minus the copy. A job uploads the delta, and the message `DeltaOffered` submits it. The
learner then fetches the merged version, applies it at a later boundary, and reports that as an
`Adoption`.

With *carry*, applying merged weights keeps the local progress that they do not contain yet. To
*heal* is to reload all weights and reset the optimizer after a bad delta. The `Opening` is what the
run was created with: its config, layout and initial weights.
"""
