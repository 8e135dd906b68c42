"""The one port on which `up --listen` serves NATS and the store to invited machines."""
