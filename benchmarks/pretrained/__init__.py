"""Compares scripts that fine-tune real pre-trained models, alone and under the launcher."""
