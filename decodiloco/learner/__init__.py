"""A learner: it trains, submits deltas and applies merged weights without waiting for the network.

It reaches the syncer only through messages and blobs. `machine` decides what to do, `core` does it
to the `tensors`, `transport` and `transfers` do the I/O, and `membership` serves the session.

`decodiloco.protocol` explains *offer*, *adoption* and *opening*. A fragment's *anchor* is the
merged version that its delta is measured from. A *boundary* is the moment between two optimizer
steps. With *carry*, applying merged weights keeps the local progress that they do not contain yet.
To *heal* is to reload all weights and reset the optimizer after a bad delta.
"""
