"""`replay watch`: follows a tape and serves the page."""
