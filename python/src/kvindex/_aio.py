"""The asyncio client. It has the same calls as `Client`."""

from __future__ import annotations

import asyncio
import time
from concurrent import futures
from types import TracebackType
from typing import Any, AsyncIterator, Iterable, Mapping, Optional, Sequence, Union

import grpc

from . import _calls, v1
from ._answer import (
    Answer,
    CallError,
    Known,
    Unknown,
    call_error,
    closed,
    from_result,
    unknown,
)
from ._base import BaseClient
from ._channels import AsyncChannel
from ._deadlines import Deadlines
from ._enums import enum_constant, enum_name
from ._requests import (
    Api,
    Body,
    Consistency,
    PromptLike,
    Query,
    Tokens,
    as_prompt,
    body_text,
    hash_prompt,
    match_request,
    name_list,
    register_request,
    token_prompt,
)
from ._schedule import Candidates, Reservation, ScheduleCall


class AsyncClient(BaseClient):
    """A client of one node or of several nodes of a cluster. Create one anywhere, also at import time, and share it."""

    def _open_channel(self) -> None:
        self._channel = AsyncChannel(self.settings, self._token)

    async def match(
        self,
        prompt: Query,
        *,
        candidates: Iterable[str] = (),
        role: Optional[str] = None,
        pd_group: Optional[str] = None,
        labels: Optional[Mapping[str, str]] = None,
        tier: Optional[str] = None,
        top_k: Optional[int] = None,
        consistency: Optional[Consistency] = None,
        lengths: Optional[bool] = None,
        min_matched_blocks: int = 0,
        group_rollup: bool = False,
        pool: bool = False,
        total_tokens: int = 0,
        skip_hits: bool = False,
    ) -> Answer:
        """Returns how much of a prompt each worker has cached. Look a worker up with `answer.worker(address)`.

        The answer is `Unknown`, which is false, if no node answers in time. Only a mistake in the call raises.

        Args:
            prompt: The result of `tokenize`, `token_prompt` or `hash_prompt`; or, without options, of `match_request`.
            candidates: Only these workers, by id or registered `host:port`. Empty means all.
            role: Only workers with this role: `prefill`, `decode` or `aggregate`.
            pd_group: Only workers in this P/D group.
            labels: Only workers that have all these labels.
            tier: Count only blocks on this tier, such as `device`.
            top_k: Number of detailed matches in `answer.workers`: 16 by default, and all with 0.
            consistency: `lease` and `linearizable` wait for all acknowledged changes. The default is `local`.
            lengths: With False, the answer has only the detailed matches.
            min_matched_blocks: Leave out workers with a shorter match.
            group_rollup: Also return the best prefill and decode worker of each P/D group.
            pool: Also look the prompt up in the model's pool; see `answer.pool`.
            total_tokens: Estimated length of the request, if `prompt` is only its prefix.
            skip_hits: Leave the query out of `kvindex hits`, because no request follows it.
        """
        request = match_request(
            prompt,
            candidates=candidates,
            role=role,
            pd_group=pd_group,
            labels=labels,
            tier=tier,
            top_k=top_k,
            consistency=consistency,
            lengths=lengths,
            min_matched_blocks=min_matched_blocks,
            group_rollup=group_rollup,
            pool=pool,
            total_tokens=total_tokens,
            skip_hits=skip_hits,
        )
        request.will_report |= self._will_report
        timeout = self._match_timeout([request])
        try:
            return Known(await self._call(_calls.MATCH, request, timeout))
        except Exception as error:
            return unknown(error)

    async def match_tokens(
        self,
        model: str,
        tokens: Tokens,
        *,
        tenant: str = "",
        lora: Optional[str] = None,
        cache_salt: Optional[str] = None,
        block_size: int = 0,
        items: Iterable[v1.PromptItem] = (),
        candidates: Iterable[str] = (),
        top_k: Optional[int] = None,
    ) -> Answer:
        """Short for `match(token_prompt(model, tokens))`, if you have the token ids already.

        Also pass the request's `lora`, `cache_salt` and multimodal `items`, or the match is that of another prompt.
        """
        prompt = token_prompt(
            model,
            tokens,
            tenant=tenant,
            lora=lora,
            cache_salt=cache_salt,
            block_size=block_size,
            items=items,
        )
        return await self.match(prompt, candidates=candidates, top_k=top_k)

    async def match_hashes(
        self,
        model: str,
        block_size: int,
        *,
        sequence: Iterable[int] = (),
        engine: Iterable[int] = (),
        tenant: str = "",
        lora: Optional[str] = None,
        candidates: Iterable[str] = (),
        top_k: Optional[int] = None,
    ) -> Answer:
        """Short for `match(hash_prompt(model, block_size, ...))`, with `sequence` hashes or the `engine`'s."""
        prompt = hash_prompt(
            model,
            block_size,
            sequence=sequence,
            engine=engine,
            tenant=tenant,
            lora=lora,
        )
        return await self.match(prompt, candidates=candidates, top_k=top_k)

    async def match_batch(self, queries: Sequence[Query]) -> list[Answer]:
        """Matches many prompts in one call, and returns their answers in order. For options, use `match_request`."""
        batch = self._batch_request(queries)
        timeout = self._match_timeout(batch.requests)
        try:
            response = await self._call(_calls.MATCH_BATCH, batch, timeout)
        except Exception as error:
            return [unknown(error)] * len(queries)
        if len(response.results) != len(queries):
            message = f"{len(response.results)} answers to {len(queries)} queries"
            return [Unknown("internal", message)] * len(queries)
        return [from_result(result) for result in response.results]

    async def tokenize(
        self,
        body: Body,
        *,
        model: str = "",
        tenant: str = "",
        api: Optional[Api] = None,
        with_text: bool = False,
    ) -> v1.TokenizeResponse:
        """Has an engine tokenize a request, such as a chat. Pass the whole result to `match`, `schedule` or `explain`:
        besides the token ids, it has the request's adapter, cache salt and images.

        Args:
            body: The JSON body of the request, parsed or as text.
            model: Replaces the body's model.
            tenant: The workers' tenant, if it is not the default one.
            api: The body's API. Needed only for `messages` without `system`, which looks like a chat.
            with_text: Also return the rendered prompt as text.

        Raises:
            CallError: No node or engine has answered within `admin_timeout`, or the request is invalid.
        """
        request = v1.TokenizeRequest(
            request=body_text(body),
            model=model,
            tenant=tenant,
            api=enum_constant("REQUEST_API", api),
            with_text=with_text,
        )
        response: v1.TokenizeResponse = await self._admin(_calls.TOKENIZE, request)
        return response

    async def schedule(
        self,
        prompt: PromptLike,
        candidates: Candidates = (),
        *,
        conversation: str = "",
        streamed: bool = False,
        sequences: int = 0,
        max_output_tokens: int = 0,
        total_tokens: int = 0,
        unmatched: str = "",
        priority: int = 0,
        flow: str = "",
        request_priority: int = 0,
        request_priority_crosses_flows: bool = False,
        outranked: bool = False,
        sheddable: bool = False,
        admission: bool = False,
        queue_timeout_ms: int = 30_000,
        at_deadline: Optional[v1.DeadlineAction] = None,
        age_ms: int = 0,
        accepts_pulls: bool = False,
        always_split: bool = False,
        adapter_on_demand: bool = False,
        fallbacks: int = 0,
        scope: int = 0,
        previous: Optional[v1.PreviousTurn] = None,
        policy: Optional[v1.SchedulePolicy] = None,
    ) -> Reservation:
        """Chooses and reserves an engine. Waits while the request is in the queue.

        Experimental: this call and `Reservation` may change in any release.

        The reservation is false if no node answers in time. Only a mistake in the call raises. Each option is the
        field of that name in the API reference's `ScheduleRequest`. These are the usual ones:

        Args:
            prompt: The result of `tokenize`, `token_prompt` or `hash_prompt`.
            candidates: The engines to choose from. Empty means the model's workers.
            conversation: Equal for all turns of a conversation, such as a session id.
            streamed: Whether you will call `first_token`.
            priority: Waiting requests with a higher priority go first.
            flow: The unit of fairness, such as a user.
            sheddable: Refuse the request if it would wait long; see `Reservation.retry_after`.
            accepts_pulls: Whether you will send `Reservation.kv_transfer_params` to the engine.
        """
        request = v1.ScheduleRequest(
            prompt=as_prompt(prompt),
            conversation=conversation,
            streamed=streamed,
            sequences=sequences,
            max_output_tokens=max_output_tokens,
            total_tokens=total_tokens,
            unmatched=unmatched,
            priority=priority,
            flow=flow,
            request_priority=request_priority,
            request_priority_crosses_flows=request_priority_crosses_flows,
            outranked=outranked,
            sheddable=sheddable,
            admission=admission,
            queue_timeout_ms=queue_timeout_ms,
            at_deadline=at_deadline,
            age_ms=age_ms,
            accepts_pulls=accepts_pulls,
            always_split=always_split,
            adapter_on_demand=adapter_on_demand,
            fallbacks=fallbacks,
            scope=scope,
            previous=previous,
            policy=policy,
        )
        with ScheduleCall(self._scheduling, request, candidates) as call:
            while not call.is_done:
                request = call.prepare()
                call.receive(await self._call(_calls.SCHEDULE, request, call.timeout))
                if call.waits:
                    await _wait(call.decision, call.time_left())
                    call.end_wait()
        return call.reservation

    async def explain(
        self,
        prompt: PromptLike,
        *,
        candidates: Iterable[str] = (),
        role: Optional[str] = None,
        pd_group: Optional[str] = None,
        labels: Optional[Mapping[str, str]] = None,
        tier: Optional[str] = None,
        top_k: Optional[int] = None,
        consistency: Optional[Consistency] = None,
    ) -> v1.ExplainResponse:
        """Returns where each worker's match ends, and why. The options are those of `match`, but `top_k` defaults to
        all workers."""
        request = v1.ExplainRequest(
            prompt=as_prompt(prompt),
            candidates=name_list("candidates", candidates),
            role=role,
            pd_group=pd_group,
            labels=dict(labels or {}),
            tier=tier,
            top_k=top_k,
            consistency=enum_constant("CONSISTENCY", consistency),
        )
        response: v1.ExplainResponse = await self._admin(_calls.EXPLAIN, request)
        return response

    async def hits(
        self,
        *,
        model: Optional[str] = None,
        tenant: Optional[str] = None,
        minutes: int = 10,
    ) -> v1.HitsResponse:
        """Explains the hit rate of each model in the last `minutes`."""
        request = v1.HitsRequest(model=model, tenant=tenant, minutes=minutes)
        response: v1.HitsResponse = await self._admin(_calls.HITS, request)
        return response

    async def list_workers(
        self, *, model: Optional[str] = None, tenant: Optional[str] = None
    ) -> list[v1.Worker]:
        """Returns the registered workers with their event streams."""
        request = v1.ListWorkersRequest(model=model, tenant=tenant)
        return list((await self._admin(_calls.LIST_WORKERS, request)).workers)

    async def register(self, worker: Union[str, v1.RegisterRequest]) -> str:
        """Registers the engine at `host:port`, which the node asks for its model and ports, or a whole definition.
        Returns `created`, `unchanged` or `replaced`."""
        request = register_request(worker)
        return enum_name(await self._admin(_calls.REGISTER, request), "outcome")

    async def unregister(self, worker_id: str) -> bool:
        """Removes a worker and all its blocks. Returns False if it was not registered."""
        return bool(
            (
                await self._admin(
                    _calls.UNREGISTER, v1.UnregisterRequest(worker_id=worker_id)
                )
            ).removed
        )

    async def clear(self, worker_id: str) -> int:
        """Removes all blocks of a worker whose engine dropped its cache without an event. Returns their number."""
        return int(
            (
                await self._admin(_calls.CLEAR, v1.ClearRequest(worker_id=worker_id))
            ).blocks
        )

    async def drain(self, worker_id: str) -> bool:
        """Drains a worker, so that routers send it no new requests. Returns False if it was drained already."""
        request = v1.DrainRequest(worker_id=worker_id)
        return bool((await self._admin(_calls.DRAIN, request)).changed)

    async def undrain(self, worker_id: str) -> bool:
        """Lets routers use a drained worker again. Returns False if it was not drained."""
        request = v1.DrainRequest(worker_id=worker_id, undrain=True)
        return bool((await self._admin(_calls.DRAIN, request)).changed)

    async def publish(self, batch: v1.PublishRequest) -> v1.PublishResponse:
        """Publishes one event batch of an engine that has no ZeroMQ publisher. Idempotent."""
        response: v1.PublishResponse = await self._admin(_calls.PUBLISH, batch)
        return response

    async def watch(
        self, worker_ids: Iterable[str] = (), model: Optional[str] = None
    ) -> AsyncIterator[v1.WatchResponse]:
        """Yields changes until the node stops. Raises `CallError` if it is cut off from its cluster.

        Changes before the next watch starts are missed.
        """
        request = v1.WatchRequest(
            worker_ids=name_list("worker_ids", worker_ids), model=model
        )
        if self._closed:
            raise closed()
        events = self._channel.stream(_calls.WATCH, request)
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
            await events.aclose()

    async def cluster_status(
        self, *, digests: bool = False
    ) -> v1.ClusterStatusResponse:
        """Returns the nodes and shards of the cluster, as seen by one node."""
        request = v1.ClusterStatusRequest(digests=digests)
        response: v1.ClusterStatusResponse = await self._admin(
            _calls.CLUSTER_STATUS, request
        )
        return response

    async def close(self) -> None:
        """Closes the connections. Running and later calls fail; routing calls return `Unknown`."""
        self._closed = True
        self._scheduling.close()
        await self._channel.close()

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
        if self._closed:
            raise closed()
        if not self._channel.is_open():
            # The first call in each event loop has to connect.
            self._deadlines = Deadlines()
        with self._deadlines.for_call(timeout) as until:
            attempt = 1
            self._retries.earn()
            while True:
                left = max(until - time.monotonic(), 0.0)
                try:
                    return await self._channel.call(call, request, left)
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
