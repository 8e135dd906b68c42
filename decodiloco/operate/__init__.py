"""An operator's jobs: doctor, keys, retention, archive and restore."""
