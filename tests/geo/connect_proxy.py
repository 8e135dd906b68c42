"""An HTTP proxy on port 3128 that allows only CONNECT to port 443, and prints each request."""

import asyncio
import re
from contextlib import suppress


async def copy(reader, writer):
    with suppress(OSError):
        while chunk := await reader.read(65536):
            writer.write(chunk)
            await writer.drain()
    writer.close()


async def serve(reader, writer):
    try:
        line = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()[0]
        allowed = re.fullmatch(r"CONNECT (\S+):443 HTTP/1\.[01]", line)
        print("allowed" if allowed else "refused", line, flush=True)
        if not allowed:
            writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
            return
        far_reader, far_writer = await asyncio.open_connection(allowed[1], 443)
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))
    except OSError:
        writer.write(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n")
    finally:
        writer.close()


async def main():
    server = await asyncio.start_server(serve, "0.0.0.0", 3128)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
