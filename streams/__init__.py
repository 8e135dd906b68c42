"""The log of a run: events, their encoding, the tape, inboxes, heartbeats, and NATS transport.

Does not import `decodiloco` or `replay`.
"""
