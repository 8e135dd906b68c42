"""Training text: files, documents, tokenizers, shards and batches."""
