"""Tape, inboxes, heartbeats and calls on NATS JetStream, and a local server."""
