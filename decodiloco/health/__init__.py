"""What is wrong with a run: one diagnosis for `status`, the exporter, the demo and the logs."""
