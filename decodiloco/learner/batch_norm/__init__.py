"""What a learner does for BatchNorm, whose statistics depend on the batch and on the weights."""
