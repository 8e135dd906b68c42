"""Measures one turn of a suite, and prints its figures as JSON on the last line."""

import importlib
import json
import sys
from dataclasses import asdict

if __name__ == "__main__":
    suite = importlib.import_module(f"benchmarks.suites.{sys.argv[1]}")
    print(json.dumps([asdict(figure) for figure in suite.figures()]))
