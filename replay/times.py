"""The timeouts of `replay`: duration, what is awaited, and what happens on expiry. Pure."""

from __future__ import annotations

from streams.times import Timeout

QUIET_SECONDS = Timeout(3.0, "learners to leave after RunClosed", "recorders seal, followers exit")
SYNC_SECONDS = Timeout(0.25, "more records to share one fsync", "the file is synced")
CATCH_UP_SECONDS = Timeout(5.0, "the server, when a recorder stops", "the file is sealed as it is")
LAG_SECONDS = Timeout(1.0, "the next lag measurement", "the tape's last position is requested")
BEHIND_SECONDS = Timeout(10.0, "a live verifier to check an event", "it reports falling behind")
SHADOW_STATUS_SECONDS = Timeout(30.0, "a live verifier's next status line", "it is printed")
SHADOW_STORE_SECONDS = Timeout(1.0, "an unreachable store", "a live verifier retries its check")
GIT_SECONDS_MAX = Timeout(60.0, "git to report the commit", "the package version is used")
