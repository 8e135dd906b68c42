"""`replay follow`: prints or verifies the events of a live run as they arrive."""
