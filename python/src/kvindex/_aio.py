"""The asyncio client. It has the same calls as `Client`."""

from __future__ import annotations

import asyncio
import time
from concurrent import futures
from types import TracebackType
from typing import Any, AsyncIterator, Iterable, Optional, Sequence, Union

import grpc
import grpc.aio

from . import _calls
from ._answer import (
    Answer,
    CallError,
    Known,
    Unknown,
    call_error,
    closed,
    of_result,
    unknown,
)
from ._deadlines import Deadlines
from ._question import (
    Body,
    Tokens,
    best_and_lengths,
    prompt_of_hashes,
    prompt_of_tokens,
    tokenize_request,
)
from ._reports import RouteReports
from ._retries import Retries
from ._schedule import Candidates, Reservation, ScheduleCall, Scheduling, announce
from ._settings import Settings, Token
from ._words import word
from .v1 import cluster_pb2, ingest_pb2, query_pb2


class AsyncClient(RouteReports):
    """A client of one node or of several nodes of a cluster. Create one per event loop and share it there."""

    def __init__(
        self,
        servers: Union[str, Sequence[str], Settings] = "127.0.0.1:9590",
        **more: Any,
    ) -> None:
        """`AsyncClient("10.0.0.1:9590")`, with the fields of `Settings` as keywords; or `AsyncClient(Settings(...))`."""
        super().__init__()
        self.settings = (
            servers
            if isinstance(servers, Settings)
            else Settings(servers=servers, **more)
        )
        self._token = Token(self.settings)
        self._closed = False
        self._retries = Retries()
        self._deadlines = Deadlines()
        self._scheduling = Scheduling(self.settings, self._token)
        target = self.settings.target()
        options = self.settings.options()
        credentials = self.settings.credentials()
        if credentials is None:
            self._channel = grpc.aio.insecure_channel(target, options)
        else:
            self._channel = grpc.aio.secure_channel(target, credentials, options)

    async def schedule(
        self, prompt: query_pb2.Prompt, candidates: Candidates = (), **more: Any
    ) -> Reservation:
        """Chooses and reserves an engine. Waits while the request is in the queue, and raises only for a mistake in
        the call. `more`: fields of
        `ScheduleRequest`, such as `conversation`, `streamed`, `priority`, `flow`, `sheddable` and `sequences`."""
        with ScheduleCall(self._scheduling, prompt, candidates, more) as call:
            while not call.is_done:
                request = call.prepare()
                call.receive(await self._call(_calls.SCHEDULE, request, call.timeout))
                if call.waits:
                    await _wait(call.decision, call.time_left())
                    call.end_wait()
        return call.reservation

    def announce(
        self, model: str, worker_id: str, prompt_tokens: int, **more: Any
    ) -> Reservation:
        """Reports to the scheduler a request whose engine the caller has chosen. Does not wait. `more`: `dp_rank`,
        and fields of the message `Reservation`. For a pair, give its `plan`, which replaces `worker_id`."""
        return announce(
            self._scheduling.reporter,
            model=model,
            worker_id=worker_id,
            prompt_tokens=prompt_tokens,
            **more,
        )

    async def match_tokens(self, model: str, tokens: Tokens, **more: Any) -> Answer:
        """Returns the length of the cached prefix of these tokens: in `workers` for the best 16, and in `lengths` for
        all workers. `more`: see `prompt_of_tokens`."""
        request = best_and_lengths(prompt_of_tokens(model, tokens, **more))
        return await self.match(request)

    async def match_hashes(self, model: str, block_size: int, **more: Any) -> Answer:
        """Like `match_tokens`, with block hashes: `sequence=` or `engine=`, see `prompt_of_hashes`."""
        request = best_and_lengths(prompt_of_hashes(model, block_size, **more))
        return await self.match(request)

    async def match(self, request: query_pb2.MatchRequest) -> Answer:
        """Like `match_tokens`, with all options of a query; see `question`."""
        announced = self._announce(request)
        timeout = self.settings.routing_timeout
        try:
            return Known(await self._call(_calls.MATCH, announced, timeout))
        except Exception as error:
            return unknown(error)

    async def match_batch(
        self, requests: Sequence[query_pb2.MatchRequest]
    ) -> list[Answer]:
        """Sends many queries in one call. Returns one answer for each, in the same order."""
        batch = query_pb2.MatchBatchRequest(requests=map(self._announce, requests))
        try:
            response = await self._call(
                _calls.MATCH_BATCH, batch, self.settings.routing_timeout
            )
        except Exception as error:
            return [unknown(error)] * len(requests)
        if len(response.results) != len(requests):
            message = f"{len(response.results)} answers to {len(requests)} questions"
            return [Unknown("internal", message)] * len(requests)
        return [of_result(result) for result in response.results]

    async def tokenize(self, body: Body, **more: Any) -> query_pb2.TokenizeResponse:
        """Returns the token ids of a request, such as a chat, as a `prompt` for `schedule`, `question` or `explain`.

        The node waits for an engine, so this is an admin call and may raise `CallError`. `more`: fields of
        `TokenizeRequest`, such as `tenant`."""
        request = tokenize_request(body, more)
        response: query_pb2.TokenizeResponse = await self._admin(
            _calls.TOKENIZE, request
        )
        return response

    async def explain(
        self, prompt: query_pb2.Prompt, **more: Any
    ) -> query_pb2.ExplainResponse:
        """Returns where each worker's match ends, and why. `more`: fields of `ExplainRequest`."""
        request = query_pb2.ExplainRequest(prompt=prompt, **more)
        response: query_pb2.ExplainResponse = await self._admin(_calls.EXPLAIN, request)
        return response

    async def hits(self, **more: Any) -> query_pb2.HitsResponse:
        """Explains the hit rate of each model. `more`: fields of `HitsRequest`."""
        response: query_pb2.HitsResponse = await self._admin(
            _calls.HITS, query_pb2.HitsRequest(**more)
        )
        return response

    async def list_workers(
        self, *, model: Optional[str] = None, tenant: Optional[str] = None
    ) -> list[query_pb2.Worker]:
        """Returns the registered workers with their event streams."""
        request = query_pb2.ListWorkersRequest(model=model, tenant=tenant)
        return list((await self._admin(_calls.LIST_WORKERS, request)).workers)

    async def register(self, worker: ingest_pb2.RegisterRequest) -> str:
        """Registers a worker. Returns `created`, `unchanged` or `replaced`."""
        return word(await self._admin(_calls.REGISTER, worker), "outcome")

    async def unregister(self, worker_id: str) -> bool:
        """Removes a worker and all its blocks. Returns False if it was not registered."""
        return bool(
            (
                await self._admin(
                    _calls.UNREGISTER, ingest_pb2.UnregisterRequest(worker_id=worker_id)
                )
            ).removed
        )

    async def clear(self, worker_id: str) -> int:
        """Removes all blocks of a worker whose engine dropped its cache without an event. Returns their number."""
        return int(
            (
                await self._admin(
                    _calls.CLEAR, ingest_pb2.ClearRequest(worker_id=worker_id)
                )
            ).blocks
        )

    async def drain(self, worker_id: str) -> bool:
        """Drains a worker, so that routers send it no new requests. Returns False if it was drained already."""
        request = ingest_pb2.DrainRequest(worker_id=worker_id)
        return bool((await self._admin(_calls.DRAIN, request)).changed)

    async def undrain(self, worker_id: str) -> bool:
        """Lets routers use a drained worker again. Returns False if it was not drained."""
        request = ingest_pb2.DrainRequest(worker_id=worker_id, undrain=True)
        return bool((await self._admin(_calls.DRAIN, request)).changed)

    async def publish(
        self, batch: ingest_pb2.PublishRequest
    ) -> ingest_pb2.PublishResponse:
        """Publishes one event batch of an engine that has no ZeroMQ publisher. Idempotent."""
        response: ingest_pb2.PublishResponse = await self._admin(_calls.PUBLISH, batch)
        return response

    async def watch(
        self, worker_ids: Iterable[str] = (), model: Optional[str] = None
    ) -> AsyncIterator[query_pb2.WatchResponse]:
        """Yields changes until the node stops. Changes before the next watch starts are missed."""
        request = query_pb2.WatchRequest(worker_ids=worker_ids, model=model)
        call = _calls.WATCH
        if self._closed:
            raise closed()
        stream = self._channel.unary_stream(call.path, call.serialize, call.parse)
        events: Any = stream(request, metadata=self._token.metadata())
        try:
            async for event in events:
                yield event
        except asyncio.CancelledError:
            if self._closed and not _is_cancelled():
                raise closed() from None
            raise
        except grpc.RpcError as error:
            raise call_error(error) from error
        finally:
            events.cancel()

    async def cluster_status(
        self, *, digests: bool = False
    ) -> cluster_pb2.ClusterStatusResponse:
        """Returns the nodes and shards of the cluster, as seen by one node."""
        request = cluster_pb2.ClusterStatusRequest(digests=digests)
        response: cluster_pb2.ClusterStatusResponse = await self._admin(
            _calls.CLUSTER_STATUS, request
        )
        return response

    async def close(self) -> None:
        """Closes the connections. Running and later calls fail; routing calls return `Unknown`."""
        self._closed = True
        self._scheduling.close()
        await self._channel.close(None)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self,
        kind: Optional[type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        await self.close()

    async def _call(self, call: _calls.Call, request: Any, timeout: float) -> Any:
        unary = self._channel.unary_unary(call.path, call.serialize, call.parse)
        if self._closed:
            raise closed()
        with self._deadlines.of_call(timeout) as until:
            attempt = 1
            self._retries.earn()
            while True:
                left = max(until - time.monotonic(), 0.0)
                try:
                    return await unary(
                        request, timeout=left, metadata=self._token.metadata()
                    )
                except asyncio.CancelledError:
                    # Raised by gRPC because the channel was closed; the caller's task was not cancelled.
                    if self._closed and not _is_cancelled():
                        raise closed() from None
                    raise
                except grpc.RpcError as error:
                    if not call.repeatable or not self._retries.may_retry(
                        error, attempt, until
                    ):
                        raise
                attempt += 1

    async def _admin(self, call: _calls.Call, request: Any) -> Any:
        try:
            return await self._call(call, request, self.settings.admin_timeout)
        except CallError:
            raise
        except Exception as error:  # admin calls only raise CallError
            raise call_error(error) from error


async def _wait(future: futures.Future[Any], timeout: float) -> None:
    """Waits until another thread has ended a future, or the time is over."""
    wrapped = asyncio.wrap_future(future)
    try:
        await asyncio.wait([wrapped], timeout=timeout)
    finally:
        # The caller reads the original. Otherwise asyncio would log an exception of this one as never retrieved.
        if not wrapped.cancel():
            wrapped.exception()


def _is_cancelled() -> bool:
    """Returns whether the current task was cancelled. Always true before Python 3.11, where this cannot be detected."""
    cancelling = getattr(asyncio.current_task(), "cancelling", None)
    return cancelling is None or cancelling() > 0
