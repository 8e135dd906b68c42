"""A tape as tables: events on a terminal, CSV, Parquet and Perfetto traces."""
