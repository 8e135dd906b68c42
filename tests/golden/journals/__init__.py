"""Runs that release 0.6 has made, and their scripts. `test_journals` retrains them."""
