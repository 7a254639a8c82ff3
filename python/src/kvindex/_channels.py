"""Channels that prefer fresh nodes to those that are not ready, or cut off from their cluster.

gRPC's health checking keeps such nodes out of a channel's round robin. Without a quorum that leaves no node, although
all can still answer. So each channel has a plain twin as its fallback. The two share their connections.

gRPC's outlier detection also takes a node out for a while if many of its calls fail, as when it is starved or flooded.

That policy is experimental, so round robin follows it in the list, for a grpcio that lacks it. It also counts the
caller's own mistakes as failures. A balancer of our own would need a channel for each address, and its own DNS lookups.

gRPC reports that a channel has no fresh node only in an error's text, so a test checks that with the oldest and the
newest grpcio.
"""

from __future__ import annotations

import asyncio
import json
import time
from typing import Any, AsyncGenerator, Iterator

import grpc
import grpc.aio

from ._calls import Call
from ._settings import Settings, Token

_ROUND_ROBIN: dict[str, Any] = {"round_robin": {}}
_OUTLIER_DETECTION = "outlier_detection_experimental"
_ANY_NODE = {"loadBalancingConfig": [_ROUND_ROBIN]}


def _fresh_nodes(settings: Settings) -> dict[str, Any]:
    """Returns the service config of the channel to fresh nodes. Outlier detection has the fields of gRFC A50."""
    # gRPC counts a dead node among those that it keeps. So with one of three down, it would eject a second, and
    # overload the last. It ejects none while fewer than `minimumHosts` get calls.
    minimum_hosts = 2 if len(settings.addresses()) == 2 else 3
    # A node is ejected if over 20 % of its calls in half a second fail. A further node is ejected only while less than
    # a third are, so that an overload of all nodes does not move to a single one.
    outlier_detection = {
        "interval": "0.5s",
        "baseEjectionTime": "3s",
        "maxEjectionTime": "10s",
        "maxEjectionPercent": 33,
        "failurePercentageEjection": {
            "threshold": 20,
            "enforcementPercentage": 100,
            "minimumHosts": minimum_hosts,
            "requestVolume": 5,
        },
        "childPolicy": [_ROUND_ROBIN],
    }
    return {
        # gRPC takes the first policy that it knows.
        "loadBalancingConfig": [{_OUTLIER_DETECTION: outlier_detection}, _ROUND_ROBIN],
        "healthCheckConfig": {"serviceName": "kvindex.fresh"},
    }


def _open(module: Any, settings: Settings, config: dict[str, Any]) -> Any:
    """Returns a channel of `grpc` or `grpc.aio`."""
    target = settings.target()
    options = [("grpc.service_config", json.dumps(config)), *settings.options()]
    credentials = settings.credentials()
    if credentials is None:
        return module.insecure_channel(target, options)
    return module.secure_channel(target, credentials, options)


def _found_no_node(error: Any) -> bool:
    """Returns whether the round robin has failed a call without sending it. gRPC says so only in the error's text."""
    return "connections to all backends failing" in (error.details() or "")


class Channel:
    def __init__(self, settings: Settings, token: Token) -> None:
        self._token = token
        self._fresh = _open(grpc, settings, _fresh_nodes(settings))
        self._fallback = _open(grpc, settings, _ANY_NODE)

    def call(self, call: Call, request: Any, timeout: float) -> Any:
        deadline = time.monotonic() + timeout
        for channel in self._fresh, self._fallback:
            send = channel.unary_unary(call.path, call.serialize, call.parse)
            left = max(deadline - time.monotonic(), 0.0)
            try:
                return send(request, timeout=left, metadata=self._token.metadata())
            except grpc.RpcError as error:
                if channel is self._fallback or not _found_no_node(error):
                    raise

    def stream(self, call: Call, request: Any) -> Iterator[Any]:
        for channel in self._fresh, self._fallback:
            send = channel.unary_stream(call.path, call.serialize, call.parse)
            responses = send(request, metadata=self._token.metadata())
            try:
                yield from responses
                return
            except grpc.RpcError as error:
                if channel is self._fallback or not _found_no_node(error):
                    raise
            finally:
                responses.cancel()

    def close(self) -> None:
        self._fresh.close()
        self._fallback.close()


class AsyncChannel:
    """A channel of `grpc.aio` works only in the event loop that created it, so each loop gets its own at its first call."""

    def __init__(self, settings: Settings, token: Token) -> None:
        # Reject bad settings now. In a routing call, they would look like an absent node.
        settings.target()
        settings.credentials()
        self._settings = settings
        self._token = token
        self._by_loop: dict[asyncio.AbstractEventLoop, tuple[Any, Any]] = {}

    def is_open(self) -> bool:
        """Returns whether the running loop has made a call."""
        return asyncio.get_running_loop() in self._by_loop

    async def _channels(self) -> tuple[Any, Any]:
        """Returns the running loop's channel to fresh nodes, and its fallback."""
        running = asyncio.get_running_loop()
        channels = self._by_loop.get(running)
        if channels is None:
            channels = self._by_loop[running] = (
                _open(grpc.aio, self._settings, _fresh_nodes(self._settings)),
                _open(grpc.aio, self._settings, _ANY_NODE),
            )
            for loop in list(self._by_loop):
                if loop.is_closed():
                    await self._close_channels(loop)
        return channels

    async def _close_channels(self, loop: asyncio.AbstractEventLoop) -> None:
        for channel in self._by_loop.pop(loop, ()):
            await channel.close(None)

    async def call(self, call: Call, request: Any, timeout: float) -> Any:
        deadline = time.monotonic() + timeout
        fresh, fallback = await self._channels()
        for channel in fresh, fallback:
            send = channel.unary_unary(call.path, call.serialize, call.parse)
            left = max(deadline - time.monotonic(), 0.0)
            try:
                return await send(
                    request, timeout=left, metadata=self._token.metadata()
                )
            except grpc.RpcError as error:
                if channel is fallback or not _found_no_node(error):
                    raise

    async def stream(self, call: Call, request: Any) -> AsyncGenerator[Any, None]:
        fresh, fallback = await self._channels()
        for channel in fresh, fallback:
            send = channel.unary_stream(call.path, call.serialize, call.parse)
            responses = send(request, metadata=self._token.metadata())
            try:
                async for response in responses:
                    yield response
                return
            except grpc.RpcError as error:
                if channel is fallback or not _found_no_node(error):
                    raise
            finally:
                responses.cancel()

    async def close(self) -> None:
        for loop in list(self._by_loop):
            if loop.is_running() and loop is not asyncio.get_running_loop():
                asyncio.run_coroutine_threadsafe(self._close_channels(loop), loop)
            else:
                await self._close_channels(loop)
