"""The package against real nodes, and against nodes that are unreachable or never answer.

Run with `testing/e2e/run test_python_client.py`, or with KVINDEX_BIN naming the `kvindex` binary:
`python -m unittest discover python/tests`.
"""

import asyncio
import contextlib
import inspect
import json
import os
import re
import signal
import socket
import subprocess
import tempfile
import threading
import time
import unittest
from array import array
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import grpc
import numpy

from kvindex import (
    AsyncClient,
    CallError,
    Client,
    EngineList,
    Known,
    Settings,
    Unknown,
    _calls,
    _channels,
    enum_name,
    enum_names,
    match_request,
    token_prompt,
    v1,
)
from kvindex._schedule import Reporter
from kvindex._settings import Token
from kvindex.v1.schedule_pb2 import RequestReport, RoutedRequest

BLOCK = 16
#: Time limit for anything on a busy machine, in seconds.
SOON = 30.0
#: SHA-256 of `abc`.
ABC = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"


class Node:
    """A node process on a free port."""

    def __init__(self, *more: str) -> None:
        command = [os.environ["KVINDEX_BIN"], "serve", "--listen", "127.0.0.1:0", *more]
        self.log = tempfile.TemporaryFile("w+")
        self.process = subprocess.Popen(
            command, stdout=self.log, stderr=subprocess.STDOUT
        )
        self.address = self._address(peers=",".join(more).split(","))

    def _address(self, peers: list[str]) -> str:
        until = time.monotonic() + SOON
        while time.monotonic() < until:
            self.log.seek(0)
            plain = re.sub(r"\x1b\[[0-9;]*m", "", self.log.read())
            for address in re.findall(r"127\.0\.0\.1:[1-9]\d*", plain):
                if address not in peers:
                    return address
            time.sleep(0.05)
        self.log.seek(0)
        raise AssertionError(f"the node does not start: {self.log.read()}")

    def stop(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        self.log.close()


def silent() -> socket.socket:
    """Returns a server that accepts connections and never answers."""
    return socket.create_server(("127.0.0.1", 0), backlog=16)


def nowhere() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def stored(worker_id: str, blocks: int) -> v1.PublishRequest:
    event = v1.PublishEvent(
        type=v1.EVENT_TYPE_STORED,
        block_hashes=range(100, 100 + blocks),
        token_ids=range(blocks * BLOCK),
        block_size=BLOCK,
    )
    return v1.PublishRequest(worker_id=worker_id, generation=1, seq=0, events=[event])


class WithANode(unittest.TestCase):
    def setUp(self) -> None:
        self.node = Node()
        self.addCleanup(self.node.stop)
        self.client = Client(
            self.node.address, routing_timeout=SOON, admin_timeout=SOON
        )
        self.addCleanup(self.client.close)
        for worker, blocks in (("a", 1), ("b", 3)):
            self.assertEqual(
                self.client.register(
                    v1.RegisterRequest(worker_id=worker, model="llama")
                ),
                "created",
            )
            self.assertEqual(self.client.publish(stored(worker, blocks)).applied_seq, 0)

    def test_a_client_whose_health_watch_is_refused_gets_answers(self) -> None:
        node = Node("--max-connections", "32")
        self.addCleanup(node.stop)
        channel = grpc.insecure_channel(node.address, [("grpc.enable_http_proxy", 0)])
        self.addCleanup(channel.close)
        watch: Any = channel.unary_stream("/grpc.health.v1.Health/Watch")
        watches = [watch(b"") for _ in range(17)]
        with self.assertRaisesRegex(grpc.RpcError, "health watches"):
            for responses in watches:
                next(responses)
        with Client(node.address, routing_timeout=SOON, admin_timeout=SOON) as client:
            client.register(v1.RegisterRequest(worker_id="a", model="llama"))
            for _ in range(20):
                self.assertIsInstance(client.match_tokens("llama", [1]), Known)

    def test_async_client_works_in_every_event_loop(self) -> None:
        client = AsyncClient(self.node.address, routing_timeout=SOON)

        def match_in_new_loop() -> Any:
            return asyncio.run(client.match_tokens("llama", range(BLOCK)))

        async def match_beside_another_thread() -> list[Any]:
            return [
                await client.match_tokens("llama", range(BLOCK)),
                await asyncio.to_thread(match_in_new_loop),
                await client.match_tokens("llama", range(BLOCK)),
            ]

        for answer in match_in_new_loop(), *asyncio.run(match_beside_another_thread()):
            self.assertIsInstance(answer, Known)
        asyncio.run(client.close())
        self.assertFalse(match_in_new_loop())

    def test_async_client_rejects_bad_settings_before_its_first_call(self) -> None:
        for settings in Settings([]), Settings(server_name="index.test"):
            self.assertRaises(ValueError, AsyncClient, settings)

    def test_repr_shows_no_secret(self) -> None:
        settings = Settings(token="secret", client_certificate=(b"public", b"secret"))
        self.assertNotIn("secret", repr(settings))

    def test_proxy_variables_are_ignored(self) -> None:
        async def match_async(settings: Settings) -> Any:
            async with AsyncClient(settings) as client:
                return await client.match_tokens("llama", range(BLOCK))

        names = "http_proxy", "https_proxy", "grpc_proxy"
        variables = dict.fromkeys(names, "http://127.0.0.1:1")
        with mock.patch.dict(os.environ, variables, no_proxy=""):
            for servers in self.node.address, [self.node.address, "127.0.0.1:2"]:
                settings = Settings(servers, routing_timeout=SOON)
                with Client(settings) as client:
                    answer = client.match_tokens("llama", range(BLOCK))
                self.assertIsInstance(answer, Known)
                self.assertIsInstance(asyncio.run(match_async(settings)), Known)

    def test_both_clients_report_routes_from_their_second_query_on(self) -> None:
        async def route() -> None:
            async with AsyncClient(self.client.settings) as client:
                for _ in range(2):
                    self.client.served(
                        self.client.match_tokens("llama", range(4 * BLOCK)).workers[0],
                        2 * BLOCK,
                    )
                    client.routed(
                        (await client.match_tokens("llama", range(4 * BLOCK))).workers[
                            1
                        ]
                    )
                # Reused, unused, at the chosen worker, elsewhere, unreported.
                while [
                    b.tokens // BLOCK for b in (await client.hits()).models[0].bins[:5]
                ] != [2, 1, 1, 2, 6]:
                    await asyncio.sleep(0.02)

        asyncio.run(asyncio.wait_for(route(), 60))
        self.assertEqual(
            self.client.hits(model="llama").models[0].prompt_tokens, 16 * BLOCK
        )

    def test_long_prompt_waits_until_the_first_token_of_another(
        self,
    ) -> None:
        long = {"total_tokens": 500_000, "streamed": True, "queue_timeout_ms": 300_000}

        async def follow(first: Any) -> None:
            async with AsyncClient(self.client.settings) as client:
                waiting = asyncio.ensure_future(
                    client.schedule(token_prompt("llama", [7] * BLOCK), ["b"], **long)
                )
                # Longer than a lease, so the first request must have been renewed.
                await asyncio.wait([waiting], timeout=4)
                self.assertFalse(waiting.done())
                first.first_token()
                with await waiting as second:
                    self.assertEqual(
                        (second.engine.worker_id, second.engine.backlog_tokens),
                        ("b", 0),
                    )

        with self.client.schedule(
            token_prompt("llama", range(4 * BLOCK)), **long
        ) as first:
            self.assertEqual(
                (first.engine.worker_id, first.engine.cached_tokens), ("b", 3 * BLOCK)
            )
            asyncio.run(asyncio.wait_for(follow(first), 60))

    def test_plan_gives_its_engines_and_the_field_for_its_pull(self) -> None:
        prompt = token_prompt("llama", range(4 * BLOCK))
        with self.client.schedule(prompt, accepts_pulls=True) as reservation:
            self.assertEqual(
                [enum_name(step, "kind") for step in reservation.plan], ["serve"]
            )
            self.assertEqual(reservation.engine, reservation.responder)
            self.assertIsNone(reservation.kv_transfer_params())

            steps = [
                {"kind": f"STEP_KIND_{kind}", "engine": {"worker_id": kind}}
                for kind in ("PULL", "PREFILL", "DECODE")
            ]
            reservation.choice = v1.ScheduleResponse(plan=steps)
            reservation.plan[0].pull.host = "10.0.0.7"
            reservation.plan[0].pull.port = 5711
            self.assertEqual(reservation.engine.worker_id, "PREFILL")
            self.assertEqual(reservation.responder.worker_id, "DECODE")
            first, second = (
                (reservation.kv_transfer_params() or {})["remote_kv_source"]
                for _ in range(2)
            )
            self.assertNotEqual(first.pop("kv_request_id"), second["kv_request_id"])
            self.assertEqual(first, {"remote_host": "10.0.0.7", "remote_port": 5711})

    def status(self) -> v1.ModelSchedule:
        with grpc.insecure_channel(
            self.node.address, [("grpc.enable_http_proxy", 0)]
        ) as channel:
            call = channel.unary_unary(
                "/kvindex.v1.ScheduleService/ScheduleStatus",
                v1.ScheduleStatusRequest.SerializeToString,
                v1.ScheduleStatusResponse.FromString,
            )
            return call(v1.ScheduleStatusRequest(), timeout=SOON).models[0]

    def until_waiting(self, requests: int) -> None:
        deadline = time.monotonic() + SOON
        while self.status().waiting_requests != requests:
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)

    def schedule_long(self, token: int, **more: Any) -> Any:
        return self.client.schedule(
            token_prompt("llama", [token] * BLOCK),
            ["b"],
            total_tokens=500_000,
            streamed=True,
            queue_timeout_ms=300_000,
            **more,
        )

    def test_waiting_requests_go_by_priority_and_send_their_prompts_once(self) -> None:
        with (
            ThreadPoolExecutor() as pool,
            mock.patch.object(self.client, "_call", wraps=self.client._call) as calls,
        ):
            first = self.schedule_long(1)
            low = pool.submit(self.schedule_long, 2, priority=-1)
            self.until_waiting(1)
            high = pool.submit(self.schedule_long, 3, priority=1)
            self.until_waiting(2)
            first.end()
            with high.result(SOON) as second:
                self.assertTrue(second)
                self.assertFalse(low.done())
            self.assertTrue(low.result(SOON))
        self.assertEqual(
            [call.args[0] for call in calls.call_args_list], [_calls.SCHEDULE] * 3
        )

    def test_lost_request_is_submitted_again_with_its_age(self) -> None:
        wait_lists = self.client._scheduling.wait_lists
        with (
            ThreadPoolExecutor() as pool,
            mock.patch.object(self.client, "_call", wraps=self.client._call) as calls,
        ):
            first = self.schedule_long(1)
            waiting = pool.submit(self.schedule_long, 2, age_ms=1000)
            self.until_waiting(1)
            messages = [call.args[1] for call in calls.call_args_list]
            (request,) = (one for one in messages if getattr(one, "age_ms", 0))
            time.sleep(0.1)
            lost = wait_lists.leave(request.request_id)
            assert lost is not None
            lost.set_result(None)
            first.cancel()
            with waiting.result(SOON) as reservation:
                self.assertGreaterEqual(reservation.choice.waited_ms, 1100)
            self.assertGreaterEqual(request.age_ms, 1100)
            self.assertEqual(request.queue_timeout_ms, 300_000)

    def test_decision_is_cancelled_if_the_cancellation_of_its_request_was_lost(
        self,
    ) -> None:
        scheduling = self.client._scheduling
        with ThreadPoolExecutor() as pool:
            first = self.schedule_long(1)
            patient = pool.submit(self.schedule_long, 2, priority=-1)
            self.until_waiting(1)
            caller = threading.current_thread()
            wait = futures.wait

            def give_up(*arguments: Any) -> Any:
                return (
                    None if threading.current_thread() is caller else wait(*arguments)
                )

            with (
                mock.patch.object(scheduling.reporter, "report"),
                mock.patch.object(futures, "wait", give_up),
            ):
                self.assertFalse(self.schedule_long(3))
            self.until_waiting(2)
            with mock.patch.object(
                scheduling.wait_lists, "_cancel", wraps=scheduling.reporter.cancel
            ) as cancel:
                first.end()
                self.assertTrue(patient.result(SOON))
            cancel.assert_called_once()

    def test_sheddable_request_is_refused_with_a_time_to_retry(self) -> None:
        with self.schedule_long(1):
            refused = self.schedule_long(2, sheddable=True)
        self.assertFalse(refused)
        self.assertIsNone(refused.unknown)
        self.assertGreater(refused.retry_after, 0)
        self.assertEqual(self.status().shed_requests, 1)

    def test_waiting_request_ends_without_an_engine_if_its_node_or_client_ends(
        self,
    ) -> None:
        for end, code in (
            (lambda: self.client.close(), "cancelled"),
            (lambda: self.node.stop(), "unavailable"),
        ):
            with self.subTest(code), ThreadPoolExecutor() as pool:
                self.setUp()
                with self.schedule_long(1):
                    waiting = pool.submit(self.schedule_long, 2)
                    self.until_waiting(1)
                    end()
                    self.assertEqual(waiting.result(SOON).unknown.code, code)

    def test_engine_list_is_sent_again_only_to_a_node_that_lacks_it(self) -> None:
        engines = EngineList(["a", "b"])
        prompt = token_prompt("llama", range(4 * BLOCK))

        def choose(candidates: EngineList) -> tuple[str, list[bool]]:
            """Returns the engine, and for each call whether it had names."""
            has_names = []
            send = self.client._call

            def record(call: Any, request: Any, timeout: float) -> Any:
                has_names.append(bool(request.candidates))
                return send(call, request, timeout)

            with mock.patch.object(self.client, "_call", record):
                with self.client.schedule(prompt, candidates) as reservation:
                    return reservation.engine.worker_id, has_names

        self.assertEqual(choose(engines.without("a")), ("b", [True]))
        self.assertEqual(choose(engines.without("b", "other")), ("a", [False]))
        self.setUp()
        self.assertEqual(choose(engines.without("b")), ("a", [False, True]))

    def test_output_tokens_are_reported_with_renewals_and_the_end(self) -> None:
        reporter = self.client._scheduling.reporter
        with mock.patch.object(reporter, "report") as report:
            prompt = token_prompt("llama", [1])
            with self.client.schedule(prompt, sequences=2) as reservation:
                reservation.first_token()
                reservation.set_output_tokens(8)
                renewal = report.call_args.args[0]
            end = report.call_args.args[0]
        self.assertEqual((renewal.output_tokens, end.output_tokens), (8, 8))
        self.assertEqual(end.request.sequences, 2)
        self.assertTrue(end.HasField("token_ms"))

    def test_announced_request_counts_as_backlog(self) -> None:
        deadline = time.monotonic() + 60
        with self.client.announce("llama", "a", 500_000):
            while (
                self.client.schedule(
                    token_prompt("llama", [1]), ["a"], queue_timeout_ms=0
                ).engine.backlog_tokens
                < 1e5
            ):
                self.assertLess(time.monotonic(), deadline)
                time.sleep(0.05)

    def test_end_of_a_request_is_sent_again_after_an_error(self) -> None:
        channel = mock.patch("kvindex._schedule.Channel")
        self.addCleanup(channel.stop)
        deadline = time.monotonic() + SOON
        send = channel.start()().call
        send.side_effect = [grpc.RpcError(), None]
        reporter = Reporter(Settings(), mock.Mock())
        self.addCleanup(reporter.close)
        end = RequestReport(
            request=RoutedRequest(request_id=1),
            state=v1.REQUEST_STATE_ENDED,
            result=v1.REQUEST_RESULT_SERVED,
        )
        reporter.report(end, is_open=False)
        while send.call_count < 2:
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)
        first, second = (call.args[1].reports[0] for call in send.call_args_list)
        self.assertEqual(first, end)
        # The first node may have counted the result.
        self.assertEqual(second, RequestReport(request=end.request, state=end.state))

    def test_only_an_error_in_the_block_blames_the_engine(self) -> None:
        reporter = self.client._scheduling.reporter
        for error, state in (
            (ConnectionError, "failed"),
            (TimeoutError, "failed"),
            (ConnectionResetError, "failed"),
            (RuntimeError, "failed"),
            (BrokenPipeError, "cancelled"),
            (KeyError, "cancelled"),
            (TypeError, "cancelled"),
            (asyncio.CancelledError, "cancelled"),
            (GeneratorExit, "cancelled"),
        ):
            with mock.patch.object(reporter, "report") as report:
                reservation = self.client.schedule(token_prompt("llama", [1]))
                with self.assertRaises(error), reservation:
                    raise error
            self.assertEqual(enum_name(report.call_args.args[0], "state"), state, error)

    def test_both_clients_tokenize_a_body_in_each_form(self) -> None:
        # Token ids need no engine.
        body = {"model": "llama", "prompt": list(range(4 * BLOCK))}

        async def tokenize(form: Any) -> v1.TokenizeResponse:
            async with AsyncClient(self.client.settings) as client:
                return await client.tokenize(form)

        for form in (body, json.dumps(body), json.dumps(body).encode()):
            response = self.client.tokenize(form)
            self.assertEqual(list(response.prompt.token_ids), body["prompt"])
            self.assertEqual(asyncio.run(tokenize(form)), response)
        with self.client.schedule(response.prompt) as reservation:
            self.assertEqual(reservation.engine.cached_tokens, 3 * BLOCK)
        with self.assertRaisesRegex(CallError, "no workers are registered"):
            self.client.tokenize(body, tenant="other")

    def test_schedule_raises_only_for_a_mistake_in_the_call(self) -> None:
        self.assertEqual(
            self.client.schedule(token_prompt("other", [1])).unknown.code,
            "not_found",
        )
        prompt = token_prompt("llama", [1])
        with self.assertRaisesRegex(TypeError, "no_such_field"):
            self.client.schedule(prompt, no_such_field=1)
        with self.assertRaisesRegex(CallError, "fallbacks"):
            self.client.schedule(prompt, fallbacks=17)
        with self.assertRaises(TypeError):
            self.client.schedule(prompt, "10.0.0.7:8000")
        self.node.stop()
        with self.client.schedule(token_prompt("llama", [1])) as reservation:
            reservation.first_token()
            self.assertFalse(reservation)

    def test_tokens_and_hashes_find_the_longest_prefix(self) -> None:
        tokens = range(64)
        for form in (tokens, list(tokens), array("I", tokens).tobytes()):
            answer = self.client.match_tokens("llama", form)
            assert isinstance(answer, Known), answer
            self.assertEqual(
                [(w.worker_id, w.matched_blocks) for w in answer.workers],
                [("b", 3), ("a", 1)],
            )
        by_engine = self.client.match_hashes("llama", BLOCK, engine=[100, 101])
        self.assertEqual([w.matched_blocks for w in by_engine.workers], [2, 1])
        salted = self.client.match_tokens("llama", tokens, cache_salt="s")
        self.assertEqual([w.matched_blocks for w in salted.workers], [0, 0])
        best = self.client.match_tokens("llama", tokens, top_k=1)
        self.assertEqual([w.worker_id for w in best.workers], ["b"])

    def test_lengths_have_the_workers_beyond_top_k(self) -> None:
        answer = self.client.match(token_prompt("llama", range(64)), top_k=1)
        lengths = {
            stream: length.matched_tokens for stream, length in answer.lengths.items()
        }
        self.assertEqual(lengths, {("b", 0): 3 * BLOCK, ("a", 0): BLOCK})
        self.assertEqual(
            self.client.match_tokens("llama", range(64)).lengths.keys(), lengths.keys()
        )

    def test_every_worker_is_found_by_id_and_by_address(self) -> None:
        for number in range(40):
            definition = v1.RegisterRequest(
                worker_id=f"pod-{number}", model="llama", address=f"127.0.1.{number}:1"
            )
            self.client.register(definition)
            if number:
                self.client.publish(stored(f"pod-{number}", number))
        self.client.drain("pod-1")
        body = {"model": "llama", "prompt": list(range(40 * BLOCK))}
        answer = self.client.match(self.client.tokenize(body))
        salted = self.client.match(self.client.tokenize({**body, "cache_salt": "s"}))
        for number in range(40):
            address = f"127.0.1.{number}:1"
            for name in f"pod-{number}", address, f"http://{address}/":
                worker = answer.worker(name)
                self.assertEqual(worker.matched_tokens, number * BLOCK)
                self.assertEqual(worker.uncached_tokens, (40 - number) * BLOCK)
                self.assertEqual(worker.drained, number == 1)
                self.assertEqual(
                    enum_name(worker.trust, "state"), "live" if number else "pending"
                )
                self.assertEqual(salted.worker(name).matched_tokens, 0)
        self.assertIsNone(answer.worker("127.0.1.40:1"))

    def test_register_takes_an_address(self) -> None:
        address = nowhere()
        with self.assertRaisesRegex(CallError, f"failed_precondition.*{address}"):
            self.client.register(address)

    def test_first_failure_of_each_kind_is_logged(self) -> None:
        with (
            mock.patch.dict("kvindex._answer._last_warnings", clear=True),
            self.assertLogs("kvindex") as logs,
        ):
            for _ in range(3):
                self.assertIsNone(self.client.match_tokens("llama", range(64)).no_match)
                self.assertEqual(
                    self.client.match_tokens("llama", [1]).no_match.reason,
                    v1.NO_MATCH_REASON_SHORT_PROMPT,
                )
                self.assertEqual(
                    self.client.match_tokens("lama", [1]).no_match.reason,
                    v1.NO_MATCH_REASON_UNKNOWN_MODEL,
                )
                self.assertFalse(
                    self.client.schedule(token_prompt("other", [1])),
                )
        cannot_match, no_answer = logs.output
        self.assertIn("known models: llama", cannot_match)
        self.assertIn("routing without it", no_answer)

    def test_clear_removes_the_blocks_of_one_worker(self) -> None:
        changes = [
            self.client.drain("b"),
            self.client.drain("b"),
            self.client.undrain("b"),
        ]
        self.assertEqual(changes, [True, False, True])
        self.assertEqual(self.client.clear("b"), 3)
        workers = self.client.match_tokens("llama", range(64)).workers
        self.assertEqual(
            [(w.matched_blocks, enum_name(w.trust, "state")) for w in workers],
            [(1, "live"), (0, "partial")],
        )

    def test_prompt_tokens_of_the_usage_replace_an_estimate(self) -> None:
        reporter = self.client._scheduling.reporter
        with mock.patch.object(reporter, "report") as report:
            with self.client.schedule(token_prompt("llama", [1])) as reservation:
                reservation.end(cached_tokens=32, prompt_tokens=40)
            end = report.call_args.args[0]
        self.assertEqual((end.prompt_tokens, end.request.prompt_tokens), (40, 40))
        with mock.patch.object(reporter, "report") as report:
            self.client.served(v1.WorkerMatch(sample_id=1), 32, prompt_tokens=40)
        self.assertEqual(report.call_args.args[0].prompt_tokens, 40)

    def test_servers_can_be_host_names_in_a_list_or_with_commas(self) -> None:
        port = self.node.address.rpartition(":")[2]
        names = ["down.invalid", "localhost:1", f"localhost:{port}"]
        for servers in (names, ",".join(names)):
            with self.assertLogs("kvindex", "WARNING") as logs:
                client = Client(servers, routing_timeout=SOON)
            with client:
                answer = client.match_tokens("llama", range(64))
                assert isinstance(answer, Known), (servers, answer)
            self.assertIn("cannot resolve down.invalid", logs.output[0])

    def test_server_can_be_a_url(self) -> None:
        url = f"http://{self.node.address}"
        for servers in (url, f"{url}/", [url], [url, self.node.address]):
            with Client(servers, routing_timeout=SOON) as client:
                answer = client.match_tokens("llama", range(64))
                assert isinstance(answer, Known), (servers, answer)

    def test_each_query_in_a_batch_gets_its_own_answer(self) -> None:
        good = match_request(token_prompt("llama", range(32)))
        bad = match_request(token_prompt("", range(32)))
        answers = self.client.match_batch([good, bad, good])
        self.assertEqual([bool(answer) for answer in answers], [True, False, True])
        assert isinstance(answers[1], Unknown)
        self.assertEqual(answers[1].code, "invalid_argument")
        self.assertIn("model", answers[1].reason)

    def test_admin_calls_return_results_and_raise_call_errors(self) -> None:
        self.assertEqual(
            [worker.worker_id for worker in self.client.list_workers()], ["a", "b"]
        )
        explained = self.client.explain(token_prompt("llama", range(64)))
        self.assertEqual(
            [(w.matched.worker_id, enum_name(w, "reason")) for w in explained.workers][
                0
            ],
            ("b", "never_stored"),
        )
        with self.assertRaises(CallError) as raised:
            self.client.register(
                v1.RegisterRequest(worker_id="a", model="llama", role="decode")
            )
        self.assertEqual(
            (raised.exception.code, raised.exception.retryable),
            ("already_exists", False),
        )
        self.assertEqual(len(self.client.cluster_status().nodes), 1)
        self.assertTrue(self.client.unregister("a"))
        self.assertFalse(self.client.unregister("a"))

    def test_watch_reports_changes(self) -> None:
        events = self.client.watch()
        begun = threading.Event()

        def change() -> None:
            # The start of a watch cannot be detected, so repeat the change until the watch reports it.
            while not begun.wait(0.1):
                self.client.unregister("c")
                self.client.register(v1.RegisterRequest(worker_id="c", model="llama"))

        changing = threading.Thread(target=change)
        changing.start()
        try:
            self.assertEqual(next(events).worker_id, "c")
        finally:
            begun.set()
            changing.join()
        events.close()

    def test_async_client_gives_the_same_answers(self) -> None:
        async def ask() -> None:
            async with AsyncClient(self.node.address, routing_timeout=SOON) as client:
                answers = await asyncio.gather(
                    *(client.match_tokens("llama", range(64)) for _ in range(20))
                )
                self.assertTrue(
                    all(answer.workers[0].worker_id == "b" for answer in answers),
                    answers,
                )
                self.assertEqual(len(await client.list_workers()), 2)
                with self.assertRaisesRegex(CallError, "prompt.model"):
                    await client.match_tokens("", [1])
                with self.assertRaises(CallError):
                    await client.publish(v1.PublishRequest(worker_id="nobody"))
                batch = await client.match_batch(
                    [match_request(token_prompt("llama", range(16)))]
                )
                self.assertEqual([bool(answer) for answer in batch], [True])

        asyncio.run(ask())

    def test_calls_fail_over_after_a_node_is_killed(self) -> None:
        other = Node()
        self.addCleanup(other.stop)
        with Client([self.node.address, other.address], routing_timeout=SOON) as client:
            for _ in range(20):
                self.assertTrue(client.match_tokens("llama", [1]))
            self.node.process.kill()
            answers = [client.match_tokens("llama", [1]) for _ in range(100)]
            self.assertTrue(all(answers), [answer for answer in answers if not answer])
            other.process.kill()
            other.process.wait()
            self.assertFalse(client.match_tokens("llama", [1]))


class WithABadNode(unittest.TestCase):
    """The third node is healthy by its own word, but refuses nearly all queries."""

    def setUp(self) -> None:
        access = tempfile.NamedTemporaryFile("w", suffix=".toml")
        self.addCleanup(access.close)
        access.write(
            f'[[tokens]]\nname = "a"\nsha256 = "{ABC}"\nrights = ["read"]\ntenants = ["*"]\nqueries_per_s = 1\n'
        )
        access.flush()
        self.nodes = [Node(), Node(), Node("--access-file", access.name)]
        for node in self.nodes:
            self.addCleanup(node.stop)
        self.addresses = [node.address for node in self.nodes]

    def answers(self, client: Client, calls: int) -> int:
        return sum(bool(client.match_tokens("llama", [1])) for _ in range(calls))

    def test_client_leaves_a_node_whose_calls_fail(self) -> None:
        deadline = time.monotonic() + SOON
        with Client(self.addresses, token="abc", routing_timeout=SOON) as client:
            while self.answers(client, 30) == 30:
                self.assertLess(time.monotonic(), deadline, "no call was refused")
            while self.answers(client, 30) < 30:
                self.assertLess(time.monotonic(), deadline, "the node was not left")

    def test_client_keeps_both_nodes_that_remain_of_three(self) -> None:
        """Under overload, the last node would otherwise get all calls."""
        self.nodes[0].stop()
        deadline = time.monotonic() + SOON
        with Client(self.addresses, token="abc", routing_timeout=SOON) as client:
            while self.answers(client, 30) == 30:
                self.assertLess(time.monotonic(), deadline, "no call was refused")
            several_intervals = time.monotonic() + 3
            while time.monotonic() < several_intervals:
                self.assertLess(self.answers(client, 200), 200, "the node was left")

    def test_client_leaves_a_hung_node_among_two(self) -> None:
        hung = self.nodes[0].process
        with Client(self.addresses[:2]) as client:
            self.answers(client, 30)
            hung.send_signal(signal.SIGSTOP)
            self.addCleanup(hung.send_signal, signal.SIGCONT)
            # gRPC's keep-alive would leave it too, after 15 s.
            deadline = time.monotonic() + 10
            with ThreadPoolExecutor(8) as pool:
                while sum(pool.map(self.answers, [client] * 8, [5] * 8)) < 40:
                    self.assertLess(time.monotonic(), deadline, "the node was not left")

    def test_client_works_if_grpc_lacks_outlier_detection(self) -> None:
        with mock.patch.object(_channels, "_OUTLIER_DETECTION", "no_such_policy"):
            client = Client(self.addresses[:2], routing_timeout=SOON)
        with client:
            self.assertEqual(self.answers(client, 4), 4)


class WithACluster(unittest.TestCase):
    def setUp(self) -> None:
        peers = [nowhere() for _ in range(3)]
        self.nodes = [
            Node("--cluster-listen", peer, "--cluster-peers", ",".join(peers))
            for peer in peers
        ]
        for node in self.nodes:
            self.addCleanup(node.stop)
        self.client = Client([node.address for node in self.nodes], routing_timeout=1)
        self.addCleanup(self.client.close)
        worker = v1.RegisterRequest(worker_id="a", model="llama")
        self.until(lambda: self.client.register(worker))
        self.until(lambda: self.client.publish(stored("a", 1)))

    def until(self, condition: Any) -> None:
        deadline = time.monotonic() + SOON
        while True:
            with contextlib.suppress(CallError):
                if condition():
                    return
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.05)

    def are_all(self, state: str, client: Client) -> bool:
        """Returns whether several calls in a row find the worker in this trust state."""
        workers = (
            client.match_tokens("llama", range(BLOCK)).worker("a") for _ in range(12)
        )
        return all(one and enum_name(one.trust, "state") == state for one in workers)

    def test_client_leaves_bad_nodes_unless_there_are_no_others(self) -> None:
        survivor, hung, killed = self.nodes

        def uses_all_nodes() -> bool:
            """The first calls may take the fallback channel, before any node is healthy."""
            call = _calls.CLUSTER_STATUS
            send = self.client._channel._fresh.unary_unary(
                call.path, call.serialize, call.parse
            )
            request = v1.ClusterStatusRequest()
            answers = [
                send(request, timeout=SOON, wait_for_ready=True) for _ in range(3)
            ]
            return len({answer.node_id for answer in answers}) == 3

        self.until(uses_all_nodes)
        hung.process.send_signal(signal.SIGSTOP)
        self.until(lambda: self.are_all("live", self.client))

        # The last node loses its quorum.
        with Client(survivor.address) as watcher:
            killed.stop()
            with self.assertRaisesRegex(CallError, "cut off"):
                list(watcher.watch())
        self.until(lambda: self.are_all("suspect", self.client))

        async def schedule() -> bool:
            async with AsyncClient(survivor.address, routing_timeout=SOON) as client:
                prompt = token_prompt("llama", range(BLOCK))
                with await client.schedule(prompt, ["a"]) as reservation:
                    return bool(reservation)

        self.assertTrue(asyncio.run(schedule()))
        with Client(survivor.address, routing_timeout=SOON) as new:
            self.assertTrue(self.are_all("suspect", new))

        fresh = Node()
        self.addCleanup(fresh.stop)
        with Client([survivor.address, fresh.address]) as both:
            self.until(
                lambda: both.register(v1.RegisterRequest(worker_id="a", model="llama"))
            )
            self.until(lambda: self.are_all("pending", both))


class Words(unittest.TestCase):
    def test_enums_are_written_and_read_as_words(self) -> None:
        self.assertEqual(
            enum_name(
                match_request(token_prompt("m", [1]), consistency="lease"),
                "consistency",
            ),
            "lease",
        )
        self.assertEqual(
            enum_names(v1.WorkerMatch(doubts=[v1.DOUBT_SILENT_CLEAR]), "doubts"),
            ["silent_clear"],
        )


def sent(kind: Any, method: str, *arguments: Any, **options: Any) -> Any:
    """Returns the message and the timeout of a call by a client with default settings."""

    async def call() -> Any:
        async with contextlib.AsyncExitStack() as stack:
            client = kind(nowhere())
            (stack.callback if kind is Client else stack.push_async_callback)(
                client.close
            )
            send = stack.enter_context(
                mock.patch.object(client, "_call", side_effect=grpc.RpcError)
            )
            with contextlib.suppress(CallError):
                result = getattr(client, method)(*arguments, **options)
                if kind is AsyncClient:
                    await result
        return send.call_args.args[1:]

    with mock.patch("secrets.randbits", return_value=1):
        return asyncio.run(call())


class Arguments(unittest.TestCase):
    def test_each_option_is_declared_and_changes_the_message(self) -> None:
        values = {
            "str": "x",
            "int": 7,
            "bool": True,
            "Iterable[str]": ["x"],
            "Iterable[int]": [7],
            "Iterable[v1.PromptItem]": [v1.PromptItem()],
            "Mapping[str, str]": {"x": "y"},
            "Consistency": "lease",
            "Api": "chat",
            "v1.DeadlineAction": 1,
            "v1.SchedulePolicy": 1,
            "v1.PreviousTurn": v1.PreviousTurn(tokens=7),
        }
        prompt = token_prompt("m", [1])
        calls = [
            ("match", prompt),
            ("match_tokens", "m", [1]),
            ("match_hashes", "m", BLOCK),
            ("tokenize", "{}"),
            ("schedule", prompt),
            ("explain", prompt),
            ("hits",),
            ("list_workers",),
        ]
        for call in calls:
            signature = inspect.signature(getattr(Client, call[0]))
            self.assertEqual(
                signature, inspect.signature(getattr(AsyncClient, call[0]))
            )
            messages = [sent(Client, *call)]
            for name, parameter in signature.parameters.items():
                self.assertIsNot(parameter.kind, parameter.VAR_KEYWORD)
                if parameter.kind is parameter.KEYWORD_ONLY:
                    kind = re.sub(r"Optional\[(.*)\]", r"\1", parameter.annotation)
                    option = {name: values[kind]}
                    message = sent(Client, *call, **option)
                    self.assertNotIn(message, messages, (call, name))
                    self.assertEqual(message, sent(AsyncClient, *call, **option))
                    messages.append(message)

    def test_no_argument_is_ignored_or_misread(self) -> None:
        with Client(Settings(nowhere(), admin_timeout=3), routing_timeout=2) as client:
            self.assertEqual(client.settings.routing_timeout, 2)
            self.assertEqual(client.settings.admin_timeout, 3)
            with self.assertRaisesRegex(TypeError, "list of names"):
                client.match_tokens("m", [1], candidates="10.0.0.7:8000")
            with self.assertRaisesRegex(TypeError, "result of `tokenize`"):
                client.match({"model": "m"})
        with self.assertRaisesRegex(ValueError, "token or token_file"):
            Client(nowhere(), token="a", token_file="b")

    def test_timeout_grows_with_the_prompt(self) -> None:
        for tokens, timeout in (1, 0.25), (30_000, 0.375), (100_000, 0.5):
            prompt = token_prompt("m", range(tokens))
            for call in (
                ("match", prompt),
                ("match_batch", [prompt]),
                ("schedule", prompt),
            ):
                for kind in Client, AsyncClient:
                    self.assertEqual(sent(kind, *call)[1], timeout)

    def test_arrays_are_checked_and_packed_without_a_loop(self) -> None:
        class NotIterable(numpy.ndarray):
            __iter__ = None

        expected = token_prompt("m", [0, 2, 4])
        for dtype in "<i8", ">i4", "<u4", "u1":
            ids = numpy.arange(6, dtype=dtype)[::2].view(NotIterable)
            self.assertEqual(token_prompt("m", ids), expected)
        self.assertEqual(token_prompt("m", memoryview(array("q", [0, 2, 4]))), expected)
        for invalid in [-1], [2**32], [1.5], [[1]]:
            with self.assertRaises((TypeError, OverflowError)):
                token_prompt("m", numpy.array(invalid))

    def test_shared_name_gives_the_longest_match_and_an_address_precedes_an_id(
        self,
    ) -> None:
        response = v1.MatchResponse()
        # The ranks of `a:1` have their own ports. `x` and `y` are two pods of one engine.
        for tokens, worker_id, rank, address in [
            (64, "a:1", 1, "a:2"),
            (48, "y", 1, "b:1"),
            (32, "x", 0, "b:1"),
            (16, "a:1", 0, "a:1"),
        ]:
            response.lengths.add(
                matched_tokens=tokens,
                worker_ids=[worker_id],
                dp_ranks=[rank],
                addresses=[address],
                generations=[1],
            )
        answer = Known(response)
        matched = [
            answer.worker(name).matched_tokens for name in ("a:1", "a:2", "b:1", "x")
        ]
        self.assertEqual(matched, [16, 64, 48, 32])
        self.assertEqual(answer.worker("b:1", dp_rank=0).worker_id, "x")
        self.assertIsNone(answer.worker("b:1", dp_rank=2))
        for name in "a:1", "http://a:2/v1", "b:1", "x", "unknown":
            for rank in None, 0, 1, 2:
                worker, length = answer.worker(name, rank), answer.length(name, rank)
                self.assertEqual(
                    worker and worker.matched_tokens, length and length.matched_tokens
                )

    def test_short_form_keeps_doubts_and_trust(self) -> None:
        response = v1.MatchResponse()
        response.lengths.add(
            worker_ids=["a"],
            dp_ranks=[0],
            addresses=[""],
            generations=[1],
            shows_evictions=True,
            doubts=[v1.DOUBT_EXTERNAL_STORE],
        )
        worker = Known(response).worker("a")
        self.assertTrue(worker.shows_evictions)
        self.assertEqual(list(worker.doubts), [v1.DOUBT_EXTERNAL_STORE])


class WithoutANode(unittest.TestCase):
    def test_invalid_prompts_raise(self) -> None:
        bad: list[Any] = [[-1], [2**32], [1.5], [None], "words", None]
        mistakes = (TypeError, ValueError, OverflowError, AttributeError)
        with Client(nowhere(), routing_timeout=0.1) as client:
            for tokens in bad:
                with self.subTest(tokens), self.assertRaises(mistakes):
                    client.match_tokens("llama", tokens)
            with self.assertRaises(mistakes):
                client.match_batch(bad)

    def test_routing_calls_fail_open_in_time(self) -> None:
        held = silent()
        self.addCleanup(held.close)
        for address in (nowhere(), f"127.0.0.1:{held.getsockname()[1]}"):
            with Client(address, routing_timeout=0.1) as client:
                began = time.monotonic()
                answer = client.match_tokens("llama", [1, 2, 3])
                self.assertLess(time.monotonic() - began, 5)
                assert isinstance(answer, Unknown), answer
                self.assertIn(answer.code, ("unavailable", "deadline_exceeded"))
                self.assertFalse(answer)
                self.assertEqual(list(answer.workers), [])
                batch = [match_request(token_prompt("llama", [1]))] * 3
                self.assertEqual(
                    [bool(one) for one in client.match_batch(batch)], [False] * 3
                )
            self.assertFalse(client.match_tokens("llama", [1]), "closed")

    def test_only_a_new_client_has_time_to_connect(self) -> None:
        """The first call fails here: a node that is down must not delay the later ones."""
        prompt = token_prompt("llama", [1])
        channel = mock.Mock()
        send = channel.call
        send.side_effect = grpc.RpcError

        async def schedule_twice() -> None:
            client = AsyncClient(nowhere())
            with mock.patch.object(client, "_channel", channel):
                for _ in range(2):
                    await client.schedule(prompt)
            await client.close()

        with mock.patch("kvindex._deadlines._CONNECT_S", 10 * SOON):
            asyncio.run(schedule_twice())
            with Client(nowhere()) as client:
                with mock.patch.object(client, "_channel", channel):
                    for _ in range(2):
                        client.schedule(prompt)
        is_long = [call.args[2] > SOON for call in send.call_args_list]
        self.assertEqual(is_long, [True, False, True, False])

    def test_async_client_fails_open(self) -> None:
        async def ask() -> None:
            async with AsyncClient(nowhere(), routing_timeout=0.1) as client:
                self.assertFalse(await client.match_tokens("llama", [1]))
                with self.assertRaises(CallError) as raised:
                    await client.list_workers()
                self.assertTrue(raised.exception.retryable)

        asyncio.run(ask())

    def test_close_ends_pending_calls_without_cancelling_tasks(self) -> None:
        """Regression test: closing the client raised CancelledError in tasks that were waiting for a call."""
        held = silent()
        self.addCleanup(held.close)

        async def watch(client: AsyncClient) -> None:
            async for _ in client.watch():
                pass

        async def ask() -> None:
            client = AsyncClient(
                f"127.0.0.1:{held.getsockname()[1]}",
                routing_timeout=SOON,
                admin_timeout=SOON,
            )
            routing = asyncio.create_task(client.match_tokens("llama", [1]))
            admin = [
                asyncio.create_task(client.list_workers()),
                asyncio.create_task(watch(client)),
            ]
            cancelled = asyncio.create_task(client.match_tokens("llama", [1]))
            await asyncio.sleep(0.3)
            cancelled.cancel()
            await client.close()
            answer = await asyncio.wait_for(routing, SOON)
            assert isinstance(answer, Unknown), answer
            self.assertEqual(answer.code, "cancelled")
            for task in admin:
                with self.assertRaises(CallError):
                    await asyncio.wait_for(task, SOON)
            with self.assertRaises(asyncio.CancelledError):
                await cancelled

        asyncio.run(ask())

    def test_task_cancelled_during_close_ends_before_python_3_11(self) -> None:
        """Regression test: before Python 3.11, a task that was cancelled while its client closed never ended."""

        async def ask() -> None:
            client = AsyncClient(nowhere(), routing_timeout=SOON)

            async def route() -> None:
                while True:
                    await client.match_tokens("llama", [1])
                    await asyncio.sleep(0)

            task = asyncio.create_task(route())
            await asyncio.sleep(0.05)
            with mock.patch("kvindex._aio.asyncio.current_task", return_value=object()):
                task.cancel()
                await client.close()
                done, _ = await asyncio.wait([task], timeout=SOON)
            self.assertTrue(task in done and task.cancelled())

        asyncio.run(ask())

    def test_admin_calls_of_a_closed_client_raise_call_error(self) -> None:
        """Regression test: they raised gRPC's own exceptions."""
        client = Client(nowhere())
        client.close()
        self.assertFalse(client.match_tokens("llama", [1]))
        for call in (client.list_workers, lambda: next(client.watch())):
            with self.assertRaises(CallError) as raised:
                call()
            self.assertEqual(
                (raised.exception.code, raised.exception.retryable),
                ("cancelled", False),
            )
        with Client(nowhere(), admin_timeout=0.1) as client:
            wrong: Any = {"address": "127.0.0.1:1"}
            with self.assertRaises(TypeError):
                client.register(wrong)

        async def ask() -> None:
            client = AsyncClient(nowhere())
            await client.close()
            self.assertFalse(await client.match_tokens("llama", [1]))
            with self.assertRaises(CallError):
                await client.list_workers()
            with self.assertRaises(CallError):
                await client.watch().__anext__()

        asyncio.run(ask())

    def test_blocked_token_file_does_not_block_the_event_loop(self) -> None:
        """Regression test: the file was read on the event loop."""
        with (
            tempfile.TemporaryDirectory() as folder,
            mock.patch("kvindex._settings._REREAD_S", 0.0),
        ):
            file = Path(folder, "token")
            file.write_text("abc")

            async def ask() -> float:
                async with AsyncClient(
                    nowhere(), token_file=str(file), routing_timeout=0.1
                ) as client:
                    file.unlink()
                    # Opening a FIFO blocks until another process writes to it.
                    os.mkfifo(file)
                    began = time.monotonic()
                    self.assertFalse(await client.match_tokens("llama", [1]))
                    return time.monotonic() - began

            # Unblocks the reading thread, so that the test always ends.
            writes = threading.Timer(5.0, file.write_text, ["def"])
            writes.daemon = True
            writes.start()
            try:
                self.assertLess(asyncio.run(ask()), 4.0)
            finally:
                writes.join(10.0)
            self.assertFalse(writes.is_alive(), "the file was not read again")

    def test_invalid_settings_are_rejected(self) -> None:
        for servers, part in (
            (["a.invalid:1", "b.invalid:2"], "can be resolved"),
            (["127.0.0.1:1", "[::1]:2"], "one name"),
            ("index:x", "must look like"),
            ([], "servers is empty"),
        ):
            with self.assertRaisesRegex(ValueError, part):
                Client(servers)
        with self.assertRaisesRegex(ValueError, "ca: needed"):
            Client("127.0.0.1:1", server_name="index")
        self.assertEqual(
            Settings(["[::1]:1", "[::2]:1"]).target(), "ipv6:[::1]:1,[::2]:1"
        )
        self.assertEqual(Settings("index.svc:9590").target(), "dns:///index.svc:9590")
        for line in (
            Path(__file__).with_name("addresses.txt").read_text().splitlines()[1:]
        ):
            server, expected = line.split(" | ")
            if expected == "-":
                self.assertRaisesRegex(ValueError, "servers: ", Client, [server])
            else:
                self.assertEqual(
                    re.sub("^(dns:///|ipv.:)", "", Settings(server).target()), expected
                )
        with self.assertRaisesRegex(ValueError, "ca"):
            Client("http://index:1", ca=b"")
        with self.assertRaises(OSError):
            Client("127.0.0.1:1", token_file="/nonexistent")

    def test_token_file_may_have_a_byte_order_mark(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "token")
            settings = Settings("index:1", token_file=str(file))
            file.write_bytes("secret\r\n".encode("utf-8-sig"))
            self.assertEqual(
                Token(settings).metadata(), (("authorization", "Bearer secret"),)
            )
            file.write_bytes("secret\r\n".encode("utf-16"))
            with self.assertRaisesRegex(ValueError, "UTF-8"):
                Token(settings)


class WithTokens(unittest.TestCase):
    def test_overload_is_retryable_and_an_oversized_call_is_not(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            access = Path(folder, "access.toml")
            access.write_text(
                f'[[tokens]]\nname = "router"\nsha256 = "{ABC}"\nrights = ["read"]\ntenants = ["*"]\nqueries_per_s = 1\n'
            )
            node = Node("--access-file", str(access))
            self.addCleanup(node.stop)

            async def flood(settings: Settings) -> None:
                async with AsyncClient(settings) as client:
                    for _ in range(500):
                        await client.list_workers()

            with Client(node.address, admin_timeout=SOON, token="abc") as client:
                for call, retryable in [
                    (
                        lambda: client.explain(token_prompt("m", [1], lora="x" * 9000)),
                        False,
                    ),
                    (lambda: [client.list_workers() for _ in range(500)], True),
                    (lambda: asyncio.run(flood(client.settings)), True),
                ]:
                    with self.assertRaisesRegex(
                        CallError, "resource_exhausted"
                    ) as raised:
                        call()
                    self.assertEqual(raised.exception.retryable, retryable)

    def test_token_is_sent_and_its_file_read_again(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            access = Path(folder, "access.toml")
            file = Path(folder, "token")
            access.write_text(
                f'[[tokens]]\nname = "router"\nsha256 = "{ABC}"\nrights = ["read", "schedule"]\ntenants = ["*"]\n'
            )
            config = Path(folder, "kvindex.toml")
            config.write_text(f'access.file = "{access}"\n')
            node = Node("--config", str(config))
            self.addCleanup(node.stop)
            with Client(node.address, routing_timeout=SOON, token="abc\n") as client:
                self.assertTrue(client.match_tokens("llama", [1]))
            file.write_text("wrong\n")
            with Client(
                node.address, routing_timeout=SOON, token_file=str(file)
            ) as client:
                refused = client.match_tokens("llama", [1])
                assert isinstance(refused, Unknown), refused
                self.assertEqual(refused.code, "unauthenticated")
                file.write_text("abc\n")
                until = time.monotonic() + SOON
                while not client.match_tokens("llama", [1]):
                    self.assertLess(
                        time.monotonic(), until, "the new token is not used"
                    )
                    time.sleep(0.1)


if __name__ == "__main__":
    unittest.main()
