"""Validation losses of whole scripts on several learners, against the same scripts alone."""
