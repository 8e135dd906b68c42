"""`replay trace`: a run as a timeline for Perfetto."""
