"""Asks an invitation's gateway which run it serves: the invited one, or a fork of it."""

from __future__ import annotations

import sys
from contextlib import suppress
from http.client import HTTPException
from urllib.request import Request, urlopen

from streams.access.invitation import CURRENT_RUNS, Invitation
from streams.access.key_file import gateway_secret, read_key
from streams.errors import AskedWrongly
from streams.subjects import check_name

RUN_PATH = "/.run"  # no bucket can have this name
ANSWER_BYTES_MAX = 256


def follow_fork(invitation: Invitation, path: str, seconds_max: float) -> Invitation:
    """The invitation with the gateway's run, which `read_invitation` gives from then on too.

    Without an answer it stays as it is; the connection that follows reports why.
    """
    with suppress(OSError, HTTPException, ValueError, AskedWrongly):
        key = read_key(path)
        headers = {"Authorization": f"Bearer {key.public}:{gateway_secret(key)}"}
        request = Request(f"https://{invitation.address}{RUN_PATH}", headers=headers)
        with urlopen(request, timeout=seconds_max, context=invitation.tls_context()) as answer:
            run = check_name(answer.read(ANSWER_BYTES_MAX).decode(), "run")
        if run != invitation.run:
            sys.stderr.write(f"run {invitation.run} continues as its fork {run}; joining that\n")
            CURRENT_RUNS[invitation.seed] = run
            return invitation.model_copy(update={"run": run})
    return invitation
