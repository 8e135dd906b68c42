"""The `replay` command line. `program` lists the commands; the other modules define them."""

from replay.cli.program import app, main

__all__ = ["app", "main"]
