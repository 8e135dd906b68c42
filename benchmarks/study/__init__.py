"""The study: trains small models on synthetic tapes and compares the results with the paper."""
