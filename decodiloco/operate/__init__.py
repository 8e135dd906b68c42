"""An operator's jobs: doctor, keys, set, retain, fork and restore."""
