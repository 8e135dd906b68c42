"""What a run keeps in its store besides tensors, and who may read, write and delete there."""
