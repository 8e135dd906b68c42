"""What a run costs to watch, continue and restore when it has a long history."""
