"""A trainer that never waits. It reaches the syncer only through messages and blobs."""
