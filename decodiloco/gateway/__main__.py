"""`python -m decodiloco.gateway FOLDER LISTEN [BIND]`: the process that `up --listen` starts."""

from __future__ import annotations

import sys
from pathlib import Path

from decodiloco.config import load_config
from decodiloco.gateway.access import AccessFolder, write_secret
from decodiloco.gateway.address import ListenAddress
from decodiloco.gateway.s3 import S3Service
from decodiloco.gateway.server import Gateway
from decodiloco.process.signals import run_until_stopped
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.backends.open_store import configured_endpoint, open_store

if __name__ == "__main__":
    folder, address = Path(sys.argv[1]), ListenAddress.parse(*sys.argv[2:])
    here = load_config(folder / "run.toml").here
    store = open_store(here.store, here.store_endpoint)
    service = S3Service(store) if isinstance(store, LocalStore) else None
    access = AccessFolder(folder)
    if service is None:
        write_secret(access.endpoint_file, configured_endpoint(here.store))
    run_until_stopped(Gateway(access, here.nats, service).serve(address.open_socket()))
