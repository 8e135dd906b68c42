"""Comparisons with other libraries, which are installed into venvs of their own."""
