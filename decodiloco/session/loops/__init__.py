"""`session.epochs()` and `session.steps()`: they tell the machine what a plain loop does."""
