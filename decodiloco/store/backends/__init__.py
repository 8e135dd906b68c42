"""Blob stores in memory, in a folder and on S3."""
