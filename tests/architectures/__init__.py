"""Every causal architecture of transformers, built tiny: opened, trained, merged and exported."""
