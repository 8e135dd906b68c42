"""Two learners in network namespaces, the second behind 20 Mbit/s and 150 ms. It needs root."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from huggingface_hub.constants import HF_HUB_CACHE

from replay import open_tape
from streams.events import SettingsChanged
from tests.geo.test_scripts import LISTEN, far_machines
from tests.geo.two_machines import install

LOG = "command.log"
# The namespaces reach no hub, so the model must be in the cache, as after the run alone.
OFFLINE = "env", "HF_HUB_OFFLINE=1", f"HF_HUB_CACHE={HF_HUB_CACHE}", "OMP_NUM_THREADS=1"


def run_with_far_learner(words: Sequence[str], settings: Sequence[str], folder: Path) -> str:
    """Runs a Python script on both machines. Prints how the run adapted; returns its output."""
    script = "--", "python", *words
    with far_machines(install(folder / "installed"), folder) as machines:
        host, guest = machines.rented, machines.home
        options = *LISTEN, "--invite=home", "--no-page", "--dir=run", *settings
        up = host.start(LOG, *OFFLINE, "decodiloco", "up", *options, *script)
        invitation = host.folder / "home.invite"
        while not invitation.exists():
            assert up.poll() is None, host.log(LOG)
            time.sleep(0.5)
        (guest.folder / invitation.name).write_bytes(invitation.read_bytes())
        joined = guest.start(LOG, *OFFLINE, "decodiloco", "join", invitation.name, *script)
        assert up.wait() == 0, host.log(LOG)  # first, since a guest waits for a host that failed
        assert joined.wait() == 0, guest.log(LOG)
        for envelope in open_tape(host.folder / "run"):
            if isinstance(envelope.event, SettingsChanged):
                print(*(f"{each.key}={each.value}" for each in envelope.event.values), flush=True)
        return host.log(LOG)
