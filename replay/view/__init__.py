"""What the page shows, from the events of a tape: a timeline, and the state at any position."""
