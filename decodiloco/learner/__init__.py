"""A learner: it trains, submits deltas and applies merged weights without waiting for the network.

It reaches the syncer only through messages and blobs. `machine` decides what to do, `core` does it
to the `tensors`, `transport` and `transfers` do the I/O, and `membership` serves the session.

Between two optimizer steps, the learner copies a fragment to host memory. A job uploads the delta,
the anchor minus that copy, and the message `DeltaOffered` submits it. The learner then fetches the
merged version, applies it between two later steps, and reports that as an `Adoption`.
"""
