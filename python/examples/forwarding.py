"""The HTTP side of both example routers: the server, tokenization, forwarding and retries."""

import argparse
import json
import logging
import re

import aiohttp
from aiohttp import web

from kvindex import AsyncClient, CallError

# A request may be the cause of a failure, so it is not offered to all engines.
ATTEMPTS = 2
# A guess of the prompt's length, for a request without token ids.
BYTES_PER_TOKEN = 4
# An image or a sound, whose size says nothing about its tokens.
BASE64 = re.compile(rb"[A-Za-z0-9+/]{256,}")
# No limit for the whole request, because a long answer takes minutes. Ten minutes of silence end it.
ENGINE_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=2, sock_read=600)

log = logging.getLogger("router")


class Request:
    """A client's request, through all its attempts."""

    def __init__(self, incoming, body, http):
        self.body = body
        # This field names a peer of the engine, so a client must never set it.
        body.pop("kv_transfer_params", None)
        self.session_id = incoming.headers.get("x-session-id", "")
        # None if tokenization has failed. `tokens` is then an estimate.
        self.prompt = None
        self.tokens = 0
        # The addresses of the engines that have got the request.
        self.tried = []
        self.was_accepted = False
        # The engine's own counts, if its response has them.
        self.usage = {}
        self.stream = web.StreamResponse(headers={"content-type": "text/event-stream"})
        self._incoming = incoming
        self._http = http

    @property
    def cached_tokens(self):
        return (self.usage.get("prompt_tokens_details") or {}).get("cached_tokens")

    async def tokenize(self, index):
        text = await self._incoming.read()
        try:
            self.prompt = (await index.tokenize(text)).prompt
            self.tokens = len(self.prompt.token_ids)
        except CallError as error:
            log.warning("no token ids; routing without a match: %s", error)
            self.tokens = len(BASE64.sub(b"", text)) // BYTES_PER_TOKEN

    async def forward(self, address, dp_rank=None, pull=None, on_event=None):
        """Returns an engine's response. Raises `aiohttp.ClientError` if the engine fails."""
        self.tried.append(address)
        url = f"http://{address}{self._incoming.path}"
        headers = {"authorization": self._incoming.headers.get("authorization", "")}
        if dp_rank is not None:
            headers["x-data-parallel-rank"] = str(dp_rank)
        body = self.body | {"kv_transfer_params": pull} if pull else self.body
        async with self._http.post(url, json=body, headers=headers) as response:
            self.was_accepted = response.ok
            if response.status >= 500:
                response.raise_for_status()
            if response.content_type == "text/event-stream":
                self.stream.headers["x-engine"] = address
                await self._relay(response, on_event)
                return self.stream
            whole = await response.read()
        if response.ok:
            self.usage = json.loads(whole).get("usage") or {}
        headers = {"content-type": response.content_type, "x-engine": address}
        return web.Response(body=whole, status=response.status, headers=headers)

    async def _relay(self, response, on_event):
        try:
            await self.stream.prepare(self._incoming)
            async for line in response.content:
                if line.startswith(b"data: {"):
                    event = json.loads(line.removeprefix(b"data: "))
                    self.usage = event.get("usage") or self.usage
                    if on_event:
                        on_event(event)
                await self.stream.write(line)
        except ConnectionResetError:
            pass  # The client has left, which is not the engine's fault.


async def read_body(incoming):
    try:
        return {**await incoming.json()}
    except (ValueError, TypeError):
        raise web.HTTPBadRequest(text="the body must be a JSON object") from None


async def create_app(router_class, args):
    index = AsyncClient(
        args.nodes, routing_timeout=args.timeout, admin_timeout=args.timeout
    )
    unlimited = aiohttp.TCPConnector(limit=0)
    http = aiohttp.ClientSession(connector=unlimited, timeout=ENGINE_TIMEOUT)
    router = router_class(index, args)

    async def handle(incoming):
        request = Request(incoming, await read_body(incoming), http)
        await request.tokenize(index)
        for _ in range(min(ATTEMPTS, len(args.engines))):
            try:
                return await router.route(request)
            except aiohttp.ClientError as error:
                log.warning("%s has failed: %s", request.tried[-1], error)
                if request.stream.prepared:
                    raise  # The client has a part of the answer; break its connection.
        raise web.HTTPBadGateway(text=f"these engines have failed: {request.tried}")

    app = web.Application(client_max_size=32 * 2**20)
    app.router.add_post("/v1/chat/completions", handle)
    app.router.add_post("/v1/completions", handle)
    app.on_cleanup.append(lambda _: http.close())
    app.on_cleanup.append(lambda _: index.close())
    return app


def main(router_class, *own_arguments):
    """Serves requests with a router, whose method `route` makes one attempt."""
    parser = argparse.ArgumentParser()
    for name in own_arguments:
        parser.add_argument(name)
    parser.add_argument("engines", nargs="+", metavar="HOST:PORT")
    parser.add_argument("--nodes", default="127.0.0.1:9590", help="with commas")
    parser.add_argument("--port", type=int, default=8080)
    parser.add_argument("--timeout", type=float, help="for a node, in s")
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    web.run_app(
        create_app(router_class, args),
        host="127.0.0.1",
        port=args.port,
        access_log=None,
        handler_cancellation=True,  # A client that leaves ends its engine's request.
    )
