"""Benchmarks and studies. `make bench` runs `suites/`; the manual has the other commands."""
