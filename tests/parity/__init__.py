"""Compares whole scripts on several learners with the same scripts alone."""
