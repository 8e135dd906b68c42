"""Adapters for the trainers and data loaders of other libraries. Each imports only its own."""

import decodiloco.errors

decodiloco.errors.check_system()
