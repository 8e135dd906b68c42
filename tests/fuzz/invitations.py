"""The fuzz target for invitations."""

from __future__ import annotations

import base64
import tempfile
from pathlib import Path

from blake3 import blake3

from decodiloco.config import load_config
from decodiloco.gateway.access import AccessFolder
from streams.access.invitation import CHECKSUM_BYTES, MARK, Invitation
from streams.access.key_file import gateway_secret, make_key
from streams.access.permissions import Identity
from streams.errors import UsageError
from streams.nats.endpoint import Endpoint
from tests.fuzz.mutation import Mutator, as_json


def sample_invitation(folder: Path) -> Invitation:
    access = AccessFolder(folder)
    access.create("trial", ("home",), "127.0.0.1:1")
    key = make_key(access.path, Identity("trial", "learner", "home", ("home",)))
    return Invitation(
        run="trial",
        regions=("home",),
        role="learner",
        id="home",
        region="home",
        address=access.address,
        certificate=access.certificate,
        seed=key.seed,
        store="s3://decodiloco",
        store_endpoint=f"https://{access.address}",
        store_key=key.public,
        store_secret=gateway_secret(key),
    )


class InvitationTarget:
    """An invitation whose text is mutated, or whose content is, under a correct checksum."""

    name = "invitations"
    allowed = (UsageError,)

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="fuzz-")
        self._valid = sample_invitation(Path(self._folder.name))

    def read(self, mutator: Mutator) -> str:
        path, is_text = Path(self._folder.name, "home.invite"), mutator.rng.random() < 0.4
        if is_text:
            path.write_bytes(mutator.bytes(self._valid.text().encode()))
        else:
            body = as_json(mutator.tree(self._valid.model_dump(mode="json")))
            payload = body.encode("utf-8", "surrogatepass")
            payload += blake3(payload).digest(CHECKSUM_BYTES)
            path.write_bytes(MARK + b"1:" + base64.urlsafe_b64encode(payload) + b".")
        try:
            key = Endpoint.from_url(load_config(path).here.nats_endpoint).key
        except UsageError as error:
            message = str(error)
            assert self._valid.seed not in message and self._valid.store_secret not in message
            raise
        assert key.invitation == self._valid or not is_text
        return f"an invitation of a {key.identity.role}"
