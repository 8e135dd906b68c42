"""`replay diff`: how far two tapes agree, where they diverge, and the effect on later merges."""
