"""A small router for chats and completions, in which kvindex chooses the engine.

Usage: python router.py MODEL HOST:PORT [HOST:PORT...]
"""

import argparse
import json
import logging
import random
import re

import aiohttp
from aiohttp import web

from kvindex import AsyncClient, CallError, EngineList, v1

# A request may be the cause of a failure, so it is not offered to all engines.
ATTEMPTS = 2
# A guess of the prompt's length, for a request without token ids.
BYTES_PER_TOKEN = 4
# An image or a sound, whose size says nothing about its tokens.
BASE64 = re.compile(rb"[A-Za-z0-9+/]{256,}")
# No limit for the whole request, because a long answer takes minutes.
ENGINE_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=2)

log = logging.getLogger("router")


class Router:
    def __init__(self, model, addresses, index, http):
        self.model = model
        self.addresses = addresses
        self.engines = EngineList(addresses)
        self.index = index
        self.http = http

    async def handle(self, request):
        try:
            body = await request.json()
            streamed = bool(body.get("stream"))
        except (ValueError, AttributeError):
            raise web.HTTPBadRequest(text="the body must be a JSON object") from None
        fields = await self.prompt_fields(await request.read())
        fields["streamed"] = streamed
        fields["accepts_pulls"] = True
        fields["conversation"] = request.headers.get("x-session-id", "")

        failed = []
        stream = web.StreamResponse(headers={"content-type": "text/event-stream"})
        for _ in range(min(ATTEMPTS, len(self.addresses))):
            address, reservation = await self.choose(fields, failed)
            try:
                # An exception in this block reports that the engine has failed.
                with reservation:
                    return await self.forward(request, address, reservation, stream)
            except aiohttp.ClientError as error:
                log.warning("%s has failed: %s", address, error)
                if stream.prepared:
                    raise  # The client has a part of the answer; break its connection.
                failed.append(address)
        raise web.HTTPBadGateway(text=f"these engines have failed: {failed}")

    async def prompt_fields(self, body):
        """Returns the arguments of `schedule` that describe the prompt."""
        try:
            return {"prompt": (await self.index.tokenize(body)).prompt}
        except CallError as error:
            log.warning("no token ids; routing by load: %s", error)
            return {
                "prompt": v1.Prompt(model=self.model),
                "unmatched": "tokenizer_failed",
                "total_tokens": len(BASE64.sub(b"", body)) // BYTES_PER_TOKEN,
            }

    async def choose(self, fields, failed):
        """Returns an engine's address, and the reservation that counts as its load."""
        candidates = self.engines.without(*failed)
        reservation = await self.index.schedule(candidates=candidates, **fields)
        if reservation:
            engine = reservation.engine
            address = engine.address or engine.worker_id
            log.info("%s should have %d tokens cached", address, engine.cached_tokens)
            return address, reservation

        # No node has answered. The request must be served all the same.
        address = random.choice([name for name in self.addresses if name not in failed])
        tokens = fields.get("total_tokens") or len(fields["prompt"].token_ids)
        return address, self.index.announce(self.model, address, tokens)

    async def forward(self, request, address, reservation, stream):
        headers = {
            "content-type": "application/json",
            "authorization": request.headers.get("authorization", ""),
        }
        if reservation:
            headers["x-data-parallel-rank"] = str(reservation.engine.dp_rank)
        url = f"http://{address}{request.path}"
        body = await request.json()
        # This field names a peer of the engine, so a client must never set it.
        body.pop("kv_transfer_params", None)
        if params := reservation.kv_transfer_params():
            body["kv_transfer_params"] = params
        async with self.http.post(url, json=body, headers=headers) as answer:
            if answer.status >= 500:
                answer.raise_for_status()
            if answer.content_type == "text/event-stream":
                await relay(answer, request, stream, reservation)
                return stream
            whole = await answer.read()
        if answer.ok:
            report_end(reservation, json.loads(whole).get("usage"))
        else:
            reservation.cancel()  # The request is at fault, not the engine.
        return web.Response(
            body=whole, status=answer.status, content_type=answer.content_type
        )


async def relay(answer, request, stream, reservation):
    """Passes a stream on to the client, and reports its progress."""
    usage = None
    events = 0
    try:
        await stream.prepare(request)
        async for line in answer.content:
            if line.startswith(b"data: {"):
                event = json.loads(line.removeprefix(b"data: "))
                if "error" in event:
                    reservation.fail()
                events += 1
                reservation.first_token()  # Only the first call counts.
                reservation.set_output_tokens(events)  # An event has about one token.
                usage = event.get("usage") or usage
            await stream.write(line)
    except ConnectionResetError:
        pass  # The client has left, which is not the engine's fault.
    report_end(reservation, usage)


def report_end(reservation, usage):
    """Ends a request with the engine's own counts, if its response has them."""
    usage = usage or {}
    cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens")
    output_tokens = usage.get("completion_tokens", 0)
    reservation.end(cached_tokens, output_tokens, usage.get("prompt_tokens"))


async def create_app(args):
    index = AsyncClient(
        args.node, routing_timeout=args.timeout, admin_timeout=args.timeout
    )
    unlimited = aiohttp.TCPConnector(limit=0)  # The scheduler decides what waits.
    http = aiohttp.ClientSession(connector=unlimited, timeout=ENGINE_TIMEOUT)
    router = Router(args.model, args.engines, index, http)

    app = web.Application(client_max_size=32 * 2**20)
    app.router.add_post("/v1/chat/completions", router.handle)
    app.router.add_post("/v1/completions", router.handle)
    app.on_cleanup.append(lambda _: http.close())
    app.on_cleanup.append(lambda _: index.close())
    return app


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("engines", nargs="+", metavar="HOST:PORT")
    parser.add_argument("--node", default="127.0.0.1:9590")
    parser.add_argument("--port", type=int, default=8080)
    parser.add_argument("--timeout", type=float, default=1, help="for a node, in s")
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    web.run_app(
        create_app(args),
        host="127.0.0.1",
        port=args.port,
        access_log=None,
        handler_cancellation=True,  # A client that leaves ends its engine's request.
    )
