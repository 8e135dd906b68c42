"""Turns trained tensors into a Hugging Face model: for `replay export`, and its proof at `open`."""
