"""The searches of `up --check`. They read frames and the heap, so no real run makes them."""
