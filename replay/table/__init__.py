"""`replay table`: merges, offers, learners or evaluations as CSV or Parquet."""
