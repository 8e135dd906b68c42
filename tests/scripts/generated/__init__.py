"""Scripts that are built from parts, and compared with themselves alone."""
