"""The timeouts of `replay`: duration, what is awaited, and what happens on expiry."""

from __future__ import annotations

from streams.times import Timeout

QUIET_SECONDS = Timeout(3.0, "learners to leave after RunClosed", "recorders seal, followers exit")
SYNC_SECONDS = Timeout(0.25, "more records to share one fsync", "the file is synced")
CATCH_UP_SECONDS = Timeout(5.0, "the server, when a recorder stops", "the file is sealed as it is")
LAG_SECONDS = Timeout(1.0, "the next lag measurement", "the tape's last position is requested")
BEHIND_SECONDS = Timeout(10.0, "a live verifier to check an event", "it reports falling behind")
SHADOW_STATUS_SECONDS = Timeout(30.0, "a live verifier's next status line", "it is printed")
SHADOW_STORE_SECONDS = Timeout(1.0, "an unreachable store", "a live verifier retries its check")
PROGRESS_LINE_SECONDS = Timeout(60.0, "a command without a terminal", "it prints its progress")
SEED_SECONDS_MAX = Timeout(300.0, "200 merges of a simulated run, in CPU time", "its seed fails")
SEED_STALL_SECONDS_MAX = Timeout(180.0, "half a second of a simulated run", "its seed fails")
GIT_SECONDS_MAX = Timeout(60.0, "git to report the commit", "the package version is used")
PAGE_REFRESH_SECONDS = Timeout(1.0, "the next update of the page", "the tape's end is read")
PAGE_PROBE_SECONDS = Timeout(3.0, "the page's next look at store, disks and server", "it looks")
PAGE_ARCHIVE_SECONDS = Timeout(30.0, "new segments of a watched archive", "it is listed again")
PAGE_ANSWER_SECONDS = Timeout(10.0, "tape or store, for a browser's request", "the page says so")
PAGE_READER_SECONDS = Timeout(15.0, "a browser to accept an update", "it is disconnected")
PAGE_STOP_SECONDS = Timeout(4.0, "the copy that a stopping page leaves in browsers", "none is sent")
PAGE_CLOSE_SECONDS = Timeout(1.0, "open requests, when the page stops", "they are cancelled")
PAGE_PAUSE_SECONDS = Timeout(
    60.0, "the next event, or ten times the pace if that is longer", "the page's time axis stops"
)
