"""The user's tensors: host copies, deltas, anchors, and applying merged weights."""
