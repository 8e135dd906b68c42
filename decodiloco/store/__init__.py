"""Immutable, content-addressed blobs in memory, a folder or an S3 bucket."""
