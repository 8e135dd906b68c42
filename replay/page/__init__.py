"""The dashboard that shows a run: its history, index, server and single-file report."""
