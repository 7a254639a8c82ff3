"""What `Client` and `AsyncClient` share: their settings, and the calls that do not wait."""

from __future__ import annotations

import abc
import contextlib
import dataclasses
from typing import Any, Iterable, Optional, Sequence, Union

from . import v1
from ._deadlines import Deadlines, prefill_timeout, token_count
from ._requests import Query, match_request
from ._retries import Retries
from ._schedule import Reservation, Scheduling, announce
from ._settings import Settings, Token


class BaseClient(abc.ABC):
    def __init__(
        self,
        servers: Union[str, Sequence[str], Settings] = "127.0.0.1:9590",
        *,
        routing_timeout: Optional[float] = None,
        admin_timeout: Optional[float] = None,
        token: Optional[str] = None,
        token_file: Optional[str] = None,
        ca: Optional[bytes] = None,
        client_certificate: Optional[tuple[bytes, bytes]] = None,
        server_name: Optional[str] = None,
        max_answer_bytes: Optional[int] = None,
    ) -> None:
        """Creates a client, which connects during its first call.

        Args:
            servers: A node's `host:port`, a list of them, or a DNS name for all nodes. Or `Settings`, whose fields the
                other arguments then replace.
            routing_timeout: Shortest timeout of `match` and `schedule` in seconds, 0.25 by default. A long prompt
                gets up to 0.5.
            admin_timeout: Timeout of `tokenize` and all other calls in seconds, 5 by default.
            token: Access token.
            token_file: File with the access token, which is read again every few seconds.
            ca: The CA that signed the nodes' certificates, as PEM. Enables TLS.
            client_certificate: Certificate and private key, as PEM.
            server_name: The name in the nodes' certificates.
            max_answer_bytes: Maximum size of a response, 64 MiB by default.
        """
        options: dict[str, Any] = {
            "routing_timeout": routing_timeout,
            "admin_timeout": admin_timeout,
            "token": token,
            "token_file": token_file,
            "ca": ca,
            "client_certificate": client_certificate,
            "server_name": server_name,
            "max_answer_bytes": max_answer_bytes,
        }
        given = {name: value for name, value in options.items() if value is not None}
        settings = servers if isinstance(servers, Settings) else Settings(servers)
        self.settings = dataclasses.replace(settings, **given)
        self._token = Token(self.settings)
        self._closed = False
        self._retries = Retries()
        self._deadlines = Deadlines()
        self._scheduling = Scheduling(self.settings, self._token)
        #: Nodes expect reports about routes from the first one on.
        self._will_report = False
        self._open_channel()

    @abc.abstractmethod
    def _open_channel(self) -> None: ...

    def announce(
        self,
        model: str,
        worker_id: str,
        prompt_tokens: int,
        *,
        dp_rank: int = 0,
        prefill: Optional[tuple[str, int]] = None,
        tenant: str = "",
        cached_tokens: int = 0,
        sequences: int = 0,
        unmatched: str = "",
        sample_id: int = 0,
    ) -> Reservation:
        """Reports to the scheduler a request whose engine the caller has chosen. Does not wait. Experimental.

        For a P/D pair, `worker_id` is the decode engine, and `prefill` has the other's worker id and rank. The further
        options are the fields of the API reference's `RoutedRequest`.
        """
        record = v1.RoutedRequest(
            model=model,
            prompt_tokens=prompt_tokens,
            tenant=tenant,
            cached_tokens=cached_tokens,
            sequences=sequences,
            unmatched=unmatched,
            sample_id=sample_id,
        )
        kind = v1.STEP_KIND_SERVE
        if prefill is not None:
            record.plan.add(
                kind=v1.STEP_KIND_PREFILL, worker_id=prefill[0], dp_rank=prefill[1]
            )
            kind = v1.STEP_KIND_DECODE
        record.plan.add(kind=kind, worker_id=worker_id, dp_rank=dp_rank)
        return announce(self._scheduling.reporter, record)

    def routed(self, worker: Optional[v1.WorkerMatch]) -> None:
        """Reports the chosen `answer.worker(...)` for `kvindex hits`. Returns at once and never raises."""
        self._report(worker, v1.REQUEST_STATE_SENT)

    def served(
        self,
        worker: Optional[v1.WorkerMatch],
        cached_tokens: Optional[int] = None,
        prompt_tokens: Optional[int] = None,
    ) -> None:
        """Like `routed`, at the end of the response, with its `usage.prompt_tokens_details.cached_tokens` and its
        `usage.prompt_tokens`. The latter matters if the query had only a prefix of the prompt."""
        ended = v1.REQUEST_STATE_ENDED
        self._report(worker, ended, cached_tokens, prompt_tokens)

    def _report(
        self,
        worker: Optional[v1.WorkerMatch],
        state: v1.RequestState,
        cached_tokens: Optional[int] = None,
        prompt_tokens: Optional[int] = None,
    ) -> None:
        self._will_report = True
        with contextlib.suppress(Exception):
            if worker is not None and worker.sample_id:
                step = v1.ReservedStep(
                    kind=v1.STEP_KIND_SERVE,
                    worker_id=worker.worker_id,
                    dp_rank=worker.dp_rank,
                )
                report = v1.RequestReport(
                    request=v1.RoutedRequest(sample_id=worker.sample_id, plan=[step]),
                    state=state,
                    cached_tokens=cached_tokens,
                    prompt_tokens=prompt_tokens,
                )
                self._scheduling.reporter.report(report, is_open=False)

    def _batch_request(self, queries: Iterable[Query]) -> v1.MatchBatchRequest:
        batch = v1.MatchBatchRequest()
        for query in queries:
            request = match_request(query)
            batch.requests.add(will_report=self._will_report).MergeFrom(request)
        return batch

    def _match_timeout(self, requests: Iterable[v1.MatchRequest]) -> float:
        tokens = sum(map(token_count, requests))
        return max(prefill_timeout(tokens), self.settings.routing_timeout)
