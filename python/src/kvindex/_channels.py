"""Channels that prefer fresh nodes to those that are not ready, or cut off from their cluster.

gRPC's health checking keeps such nodes out of a channel's round robin. Without a quorum that leaves no node, although
all can still answer. So each channel has a plain twin as its fallback. The two share their connections.
"""

from __future__ import annotations

import json
import time
from typing import Any, AsyncGenerator, Iterator

import grpc
import grpc.aio

from ._calls import Call
from ._settings import Settings, Token

_ANY_NODE: dict[str, Any] = {"loadBalancingConfig": [{"round_robin": {}}]}
_FRESH_NODES = {**_ANY_NODE, "healthCheckConfig": {"serviceName": "kvindex.fresh"}}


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
        self._fresh = _open(grpc, settings, _FRESH_NODES)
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
    def __init__(self, settings: Settings, token: Token) -> None:
        self._token = token
        self._fresh = _open(grpc.aio, settings, _FRESH_NODES)
        self._fallback = _open(grpc.aio, settings, _ANY_NODE)

    async def call(self, call: Call, request: Any, timeout: float) -> Any:
        deadline = time.monotonic() + timeout
        for channel in self._fresh, self._fallback:
            send = channel.unary_unary(call.path, call.serialize, call.parse)
            left = max(deadline - time.monotonic(), 0.0)
            try:
                return await send(
                    request, timeout=left, metadata=self._token.metadata()
                )
            except grpc.RpcError as error:
                if channel is self._fallback or not _found_no_node(error):
                    raise

    async def stream(self, call: Call, request: Any) -> AsyncGenerator[Any, None]:
        for channel in self._fresh, self._fallback:
            send = channel.unary_stream(call.path, call.serialize, call.parse)
            responses = send(request, metadata=self._token.metadata())
            try:
                async for response in responses:
                    yield response
                return
            except grpc.RpcError as error:
                if channel is self._fallback or not _found_no_node(error):
                    raise
            finally:
                responses.cancel()

    async def close(self) -> None:
        await self._fresh.close(None)
        await self._fallback.close(None)
