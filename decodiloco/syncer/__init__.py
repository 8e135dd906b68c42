"""The syncer process: it leads or stands by, and carries out the protocol's commands."""
