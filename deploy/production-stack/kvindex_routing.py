"""Lets kvindex schedule for vLLM production-stack's router: --callbacks kvindex_routing.callbacks"""

import asyncio
import os

from vllm_router.routers.routing_logic import SessionRouter
from vllm_router.services.callbacks_service.custom_callbacks import (
    CustomCallbackHandler,
)

from kvindex import AsyncClient, prompt_of_tokens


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
        except Exception:  # No request may fail because of the routing.
            return fallback
        reservation = await self.index.schedule(
            prompt, urls, conversation=request.headers.get(self.session_key, "")
        )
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
                os.environ["KVINDEX_SERVER"], routing_timeout=0.1
            )
            router.max_instance_failover_reroute_attempts = (
                before.max_instance_failover_reroute_attempts
            )

    def post_request(self, request, response_content):
        pass


callbacks = Callbacks()
