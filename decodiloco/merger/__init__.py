"""Workers that compute merges for the syncer, which records the results."""
