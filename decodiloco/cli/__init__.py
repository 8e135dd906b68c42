"""The `decodiloco` command line. `program` lists the commands; the other modules define them."""

from decodiloco.cli.program import app, main

__all__ = ["app", "main"]
