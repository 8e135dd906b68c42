"""Training text for a model with a tokenizer: tokenized on demand, cached in the store."""
