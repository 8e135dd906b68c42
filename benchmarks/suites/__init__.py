"""What `make bench` measures. Each module has a `figures()` that measures one turn."""

SUITES = ("script", "session", "kill", "merge", "compression", "syncer")
QUICK_SUITES = ("merge", "compression")
