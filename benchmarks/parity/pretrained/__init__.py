"""Scripts that fine-tune real pre-trained models. Each prints its final loss and accuracy."""
