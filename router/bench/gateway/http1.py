"""The part of HTTP/1.1 that the gateway's benchmarks need, and the event loop of their engines and clients.

The rig's `http.server` and `http.client` need a thread for each connection, and more CPU time than a gateway.
"""

import asyncio
import threading
from dataclasses import dataclass


def start_event_loop():
    """Returns a function that runs a coroutine on a loop in another thread, and waits for its result."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return lambda coroutine: asyncio.run_coroutine_threadsafe(coroutine, loop).result()


@dataclass(frozen=True)
class Head:
    first_line: list[str]
    headers: dict[str, str]

    @property
    def path(self):
        return self.first_line[1].partition("?")[0]

    @property
    def status(self):
        return int(self.first_line[1])


async def read_head(reader):
    text = await reader.readuntil(b"\r\n\r\n")
    first_line, *lines = text.decode().strip().split("\r\n")
    headers = dict(line.lower().split(": ", 1) for line in lines)
    return Head(first_line.split(), headers)


async def read_pieces(reader, head):
    """Yields the pieces of a body as they arrive."""
    if "transfer-encoding" not in head.headers:
        yield await reader.readexactly(int(head.headers.get("content-length", 0)))
        return
    while size := int(await reader.readuntil(b"\r\n"), 16):
        yield (await reader.readexactly(size + 2))[:size]
    await reader.readexactly(2)


async def read_body(reader, head):
    return b"".join([piece async for piece in read_pieces(reader, head)])


def chunk(data):
    """Returns a piece of a chunked body. An empty one ends the body."""
    return b"%x\r\n%b\r\n" % (len(data), data)
