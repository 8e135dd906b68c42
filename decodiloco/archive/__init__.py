"""A copy of the tape in the object store, so that a run survives the loss of its NATS servers."""
