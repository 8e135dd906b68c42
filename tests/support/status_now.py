"""The status of a run as a value, as `decodiloco status` reads it."""

from decodiloco.config.times import STATUS_SLOW_STORE_SECONDS
from decodiloco.connect.run_connection import RunAddress
from decodiloco.monitor.status.reader import open_reader
from decodiloco.monitor.status.report import StatusReport


async def read_status(address: RunAddress) -> StatusReport:
    """The status of a run now."""
    async with open_reader(address, STATUS_SLOW_STORE_SECONDS) as reader:
        return await reader.read()
