"""Asks an invitation's gateway which run it serves: the invited one, or a fork of it."""

from __future__ import annotations

import ssl
import sys
from http.client import HTTPException
from urllib.error import HTTPError, URLError
from urllib.request import Request, urlopen

from streams.access.invitation import CURRENT_RUNS, Invitation
from streams.access.key_file import gateway_secret, read_key
from streams.errors import ServerUnreachable, UsageError
from streams.subjects import check_name

RUN_PATH = "/.run"  # no bucket can have this name
ANSWER_BYTES_MAX = 256


def follow_fork(invitation: Invitation, path: str, seconds_max: float) -> Invitation:
    """Asks the inviting host which run it serves, and returns the invitation with that run's name.

    The host may have replaced the run by a fork. `read_invitation` then gives the new name too, for
    the rest of this process. Raises ServerUnreachable without an answer. If the host refuses us or
    is not trusted, the invitation is returned unchanged; the connection that follows reports why.
    """
    key = read_key(path)
    headers = {"Authorization": f"Bearer {key.public}:{gateway_secret(key)}"}
    request = Request(f"https://{invitation.address}{RUN_PATH}", headers=headers)
    try:
        with urlopen(request, timeout=seconds_max, context=invitation.tls_context()) as answer:
            run = check_name(answer.read(ANSWER_BYTES_MAX).decode(), "run")
    except (OSError, HTTPException, ValueError, UsageError) as error:
        cause = error.reason if isinstance(error, URLError) else error
        if isinstance(error, HTTPError) or isinstance(cause, ssl.SSLCertVerificationError):
            return invitation
        why = str(getattr(cause, "strerror", None) or cause)
        if request.host != invitation.address:
            why += f", through the proxy {request.host}"
        raise ServerUnreachable(invitation.describe_silence(why)) from None
    if run != invitation.run:
        sys.stderr.write(f"run {invitation.run} continues as its fork {run}; joining that\n")
        CURRENT_RUNS[invitation.seed] = run
    return invitation.model_copy(update={"run": run})
