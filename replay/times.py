"""The time-outs that several parts of `replay` share."""

from __future__ import annotations

QUIET_SECONDS = 3.0  # for learners to leave after RunClosed; then: recorders seal, followers exit
PAGE_PROBE_SECONDS = 3.0  # for the dashboard's next look at store, disks and server; then: it looks
PAGE_READER_SECONDS = 15.0  # for a browser to accept an update; then: it is disconnected
