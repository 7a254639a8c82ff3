"""Sends a scenario's traffic to an engine, and records the trace. Runs in the engine's Python.

in_vllm/engine.py and in_sglang/engine.py have the same methods, which `Tracer` calls.
"""

import os
import pickle
import random
import sys
from array import array
from dataclasses import replace

from fuzzer.trace import Query
from fuzzer.traffic import Request, Traffic

REQUESTS_PER_RESET = 50
FINAL_QUERIES = 25


class Tracer:
    def __init__(self, scenario, engine):
        self._scenario = scenario
        self._engine = engine
        self._traffic = Traffic(scenario)
        self._dice = random.Random(f"clients {scenario.seed}")
        self._steps = []
        # Maps the name of each open request to ours and to the engine's.
        self._open = {}
        self._sent = []
        self._next_number = 0

    def run(self):
        while self._next_number < self._scenario.requests:
            self._end_requests()
            self._start_requests()
            self._engine.step()
        self._engine.run_until_idle()
        self._end_requests()
        self._ask_again()
        return self._steps

    def _end_requests(self):
        for name, (request, running) in list(self._open.items()):
            if self._scenario.aborts and self._dice.random() < 0.01:
                self._engine.abort(name)
            if running.is_finished():
                request.answer = list(running.output_token_ids)
                del self._open[name]

    def _start_requests(self):
        clients = self._scenario.clients
        if len(self._open) >= clients:
            return
        if self._dice.random() < self._scenario.pauses / clients:
            self._engine.run_until_idle()
        while len(self._open) < clients and self._dice.random() < 0.7:
            for position, request in enumerate(self._traffic.next_requests()):
                self._start(request, is_queried=position == 0)

    def _start(self, request, is_queried):
        number = self._next_number
        self._next_number += 1
        if number not in self._scenario.skipped:
            name = f"{request.kind} {number}"
            running = self._engine.add(name, request)
            self._open[name] = request, running
            self._sent.append(request)
            if is_queried:
                self._query(name, request, running)
        if self._scenario.resets and self._next_number % REQUESTS_PER_RESET == 0:
            self._engine.run_until_idle()
            self._engine.reset(with_host=self._scenario.resets == "device_and_host")

    def _query(self, name, request, running):
        self._steps += self._engine.take_batches()
        if reuse := self._engine.lookup(running):
            self._steps.append(Query(name, request.prompt, *reuse))
        else:
            self._steps.append(request.prompt)

    def _ask_again(self):
        """Queries earlier prompts, of which the engine may have evicted parts by now."""
        earlier = self._dice.sample(self._sent, min(FINAL_QUERIES, len(self._sent)))
        for number, sent in enumerate(earlier):
            prompt = sent.with_answer() if number % 2 else sent.prompt
            longer = replace(prompt, tokens=prompt.tokens + array("I", [5] * 9))
            request = Request("again", longer)
            name = f"again {number}"
            self._query(name, request, self._engine.add(name, request))
            self._engine.abort(name)
            self._engine.run_until_idle()


def take_standard_output():
    """Returns the standard output as a file for traces. Engines log to it, also while they are imported."""
    traces = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    return traces


def serve(trace_scenario, traces):
    """Reads pickled pairs of a scenario and a model name from the standard input, and writes a pickled trace for each."""
    while sys.stdin.buffer.peek():
        scenario, model = pickle.load(sys.stdin.buffer)
        pickle.dump(trace_scenario(scenario, model), traces)
        traces.flush()
