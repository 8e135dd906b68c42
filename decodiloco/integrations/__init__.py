"""Adapters for the trainers and data loaders of other libraries. Each imports only its own."""

import decodiloco.errors
import decodiloco.session  # before any module that logs: it keeps the random state

decodiloco.errors.check_system()
