"""What a run keeps in its store: the opening, model files, and what may be deleted."""
