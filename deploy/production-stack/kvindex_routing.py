"""Lets kvindex schedule for vLLM production-stack's router: --callbacks kvindex_routing.callbacks"""

import os
import random
import re
from functools import lru_cache

import aiohttp
from vllm_router.routers.routing_logic import SessionRouter
from vllm_router.services.callbacks_service.custom_callbacks import (
    CustomCallbackHandler,
)
from vllm_router.services.request_service import request as forwarding

from kvindex import AsyncClient, EngineList, token_prompt

# A response's `usage` is within this many bytes of its end.
USAGE_BYTES = 4096
# The most answers that `Schedule` accepts for one request.
MAX_SEQUENCES = 16_384


@lru_cache(maxsize=64)
def engine_list(addresses):
    """Returns the same list for the same engines, so that their names are sent only once."""
    return EngineList(addresses)


def count(value, limit):
    """Returns a number of a request's body, or 0 if it is none. The engine will refuse an invalid one."""
    return min(value, limit) if isinstance(value, int) and value > 0 else 0


async def tokenize(request, body, urls):
    """Returns a request's token ids from a random engine. Tries a second one if the first cannot be reached."""
    http = request.app.state.aiohttp_client_wrapper()
    headers = {"authorization": request.headers.get("authorization", "")}

    async def ask(url):
        async with http.post(
            f"{url}/tokenize", json=body, headers=headers, timeout=2
        ) as response:
            return (await response.json())["tokens"]

    chosen = random.sample(urls, min(2, len(urls)))
    try:
        return await ask(chosen[0])
    except (aiohttp.ClientConnectionError, TimeoutError):
        return await ask(chosen[-1])


class KvindexRouter(
    SessionRouter
):  # The router awaits `route_request` only for a few of its own classes.
    async def route_request(
        self, endpoints, engine_stats, request_stats, request, body
    ):
        urls = {endpoint.url.split("://")[-1]: endpoint.url for endpoint in endpoints}
        fallback = self._qps_routing(endpoints, request_stats)
        try:
            tokens = await tokenize(request, body, list(urls.values()))
            prompt = token_prompt(
                body["model"], tokens, cache_salt=body.get("cache_salt")
            )
            max_tokens = body.get("max_completion_tokens") or body.get("max_tokens")
            reservation = await self.index.schedule(
                prompt,
                engine_list(tuple(sorted(urls))),
                conversation=request.headers.get(self.session_key, ""),
                sequences=count(body.get("n"), MAX_SEQUENCES),
                max_output_tokens=count(max_tokens, 2**32 - 1),
            )
        except Exception:  # No request may fail because of the routing.
            return fallback
        request.state.kvindex_reservation = reservation
        return urls.get(
            reservation.engine.address or reservation.engine.worker_id, fallback
        )


def usage_count(name, response_end):
    """Returns a number of the response's `usage`, or None if it has none."""
    counts = re.findall(rb'"%b": ?(\d{1,9})\b' % name, response_end)
    return int(counts[-1]) if counts else None


async def forward_and_report(request, *arguments, **options):
    """Wraps one attempt of the router, because its callbacks show neither failures nor an engine's status."""
    parts = forward(request, *arguments, **options)
    reservation = getattr(request.state, "kvindex_reservation", None)
    request.state.kvindex_reservation = None
    if reservation is None:
        async for part in parts:
            yield part
        return
    # An exception ends the reservation as failed, and a client that leaves as cancelled.
    with reservation:
        headers, status = await parts.__anext__()
        if status >= 500:
            reservation.fail()
        elif status >= 400:
            reservation.cancel()
        yield headers, status
        end = b""
        async for chunk in parts:
            end = (end + chunk)[-USAGE_BYTES:]
            yield chunk
        reservation.end(
            cached_tokens=usage_count(b"cached_tokens", end),
            output_tokens=usage_count(b"completion_tokens", end) or 0,
        )


forward = forwarding.process_request
forwarding.process_request = forward_and_report


class Callbacks(CustomCallbackHandler):
    def pre_request(self, request, request_body, request_json):
        before = request.app.state.router
        if not isinstance(before, KvindexRouter):
            router = request.app.state.router = KvindexRouter("x-session-id")
            router.index = AsyncClient(
                os.environ["KVINDEX_SERVER"],
                routing_timeout=0.1,
                token_file=os.environ.get("KVINDEX_TOKEN_FILE"),
            )
            router.max_instance_failover_reroute_attempts = (
                before.max_instance_failover_reroute_attempts
            )


callbacks = Callbacks()
