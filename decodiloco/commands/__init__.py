"""Implementations of `decodiloco close`, `keys` and `retain`, and code that commands share."""
