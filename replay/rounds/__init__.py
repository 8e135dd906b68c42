"""One record per round, from the events of a tape. The page, tables and trace share it."""
