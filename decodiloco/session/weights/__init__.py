"""Which weights the model holds when a script evaluates or saves, and what is recorded."""
