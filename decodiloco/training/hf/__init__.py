"""Hugging Face models in the built-in trainer. Needs the extra `hf`."""
