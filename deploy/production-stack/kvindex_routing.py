"""Lets kvindex schedule for vLLM production-stack's router: --callbacks kvindex_routing.callbacks"""

import asyncio
import os
import re
from functools import lru_cache

from vllm_router.routers.routing_logic import SessionRouter
from vllm_router.services.callbacks_service.custom_callbacks import (
    CustomCallbackHandler,
)

from kvindex import AsyncClient, EngineList, prompt_of_tokens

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


class KvindexRouter(
    SessionRouter
):  # The router awaits `route_request` only for a few of its own classes.
    async def route_request(
        self, endpoints, engine_stats, request_stats, request, body
    ):
        urls = {endpoint.url.split("://")[-1]: endpoint.url for endpoint in endpoints}
        fallback = self._qps_routing(endpoints, request_stats)
        http = request.app.state.aiohttp_client_wrapper()
        headers = {"authorization": request.headers.get("authorization", "")}
        try:
            async with http.post(
                f"{fallback}/tokenize", json=body, headers=headers, timeout=2
            ) as response:
                prompt = prompt_of_tokens(
                    body["model"],
                    (await response.json())["tokens"],
                    cache_salt=body.get("cache_salt"),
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
        # Unlike `post_request`, this also runs when the client leaves.
        asyncio.current_task().add_done_callback(lambda _: reservation.end())
        return urls.get(
            reservation.engine.address or reservation.engine.worker_id, fallback
        )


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

    def post_request(self, request, response_content):
        """Tells the scheduler the length of the answers, if the response has a `usage`."""
        reservation = getattr(request.state, "kvindex_reservation", None)
        end = bytes((response_content or b"")[-USAGE_BYTES:])
        counts = re.findall(rb'"completion_tokens": ?(\d{1,9})\b', end)
        if reservation is not None and counts:
            reservation.end(output_tokens=int(counts[-1]))


callbacks = Callbacks()
