"""SGLang's real `Scheduler`, with its own event loop, pools and radix trees. A process can hold only one.

The sockets to SGLang's other processes are replaced by lists, so that the tracer can run the loop step by step.
"""

import json
import os
from array import array
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import sglang
from sglang.srt.entrypoints.openai.protocol import ModelCard, ModelList
from sglang.srt.entrypoints.server_utils import build_server_info
from sglang.srt.managers import io_struct, scheduler
from sglang.srt.mem_cache.base_prefix_cache import MatchPrefixParams
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.server_args import PortArgs, prepare_server_args
from sglang.srt.utils.msgspec_utils import msgspec_to_builtins

from fuzzer.in_sglang import no_gpu, settings
from fuzzer.in_sglang.outages import LossyPublisher
from fuzzer.scenario import Scenario
from fuzzer.trace import Outage
from fuzzer.traffic import Prompt, Request

STEPS_PER_RETRACTION = 30
# SGLang publishes at least every 40 decode steps, so a loop that takes this many iterations is stuck.
MAX_ITERATIONS = 5000


@dataclass
class RunningRequest:
    """A request as its client sees it."""

    prompt: Prompt
    output_token_ids: list[int] = field(default_factory=list)
    has_ended: bool = False

    def is_finished(self) -> bool:
        return self.has_ended


class Engine:
    def __init__(self, scenario: Scenario, folder: Path, model: str) -> None:
        """Starts the scheduler, with its model's configuration in the empty `folder`."""
        config = settings.model_config(scenario.layout)
        (folder / "config.json").write_text(json.dumps(config))
        os.environ["SGLANG_UNIFIED_RADIX_TREE_CORE_BACKEND"] = scenario.tree_core
        scheduler.TEST_RETRACT = scenario.retractions
        scheduler.TEST_RETRACT_INTERVAL = STEPS_PER_RETRACTION
        if scenario.layout.lookahead:
            no_gpu.use_eagle_keys()

        flags = settings.command_line(scenario, model, folder)
        self._arguments = prepare_server_args(flags)
        ranks = scheduler.SpawnRanks(world_rank=0, dp_rank=None, gpu_id=0)
        scheduler.publish(self._arguments, role="scheduler", ranks=ranks)
        ports = PortArgs.init_new(self._arguments)
        self._scheduler = scheduler.Scheduler(self._arguments, ports)

        self._inputs: list[object] = []
        self._batches: list[bytes | Outage] = []
        has_snapshots = scenario.late_start or scenario.outages
        self._lossy = LossyPublisher(scenario) if has_snapshots else None
        self.publisher_id = self._lossy.id if self._lossy else None
        self._running: dict[str, RunningRequest] = {}
        self._unpublished: list[object] = []
        self._has_published = False
        self._replace_sockets()

    def _replace_sockets(self) -> None:
        receiver = type(self._scheduler.request_receiver)
        receiver.recv_requests = lambda *_, **__: self._receive()
        receiver.wait_for_progress = no_gpu.ignore
        channels = self._scheduler.ipc_channels
        channels.send_to_detokenizer.send_output = self._handle_output
        channels.send_to_tokenizer.send_output = self._handle_output
        self._scheduler.kv_events_publisher.kv_event_publisher.publish = self._publish
        self._scheduler.tree_cache.take_events = self._take_events

    def _take_events(self) -> list[object]:
        """Returns the events for SGLang's next batch. SGLang calls this also if it then has nothing to publish."""
        self._has_published = True
        self._collect_events()
        events = self._unpublished
        self._unpublished = []
        return events

    def _collect_events(self) -> None:
        """Moves the tree's events to `_unpublished`, because the tree has no way to look at them and keep them."""
        self._unpublished += self._scheduler.tree_cache.tree_core.take_events()

    def _receive(self) -> list[object]:
        """Returns the waiting inputs, and makes the event loop return after this iteration."""
        self._scheduler.gracefully_exit = True
        inputs = self._inputs
        self._inputs = []
        return inputs

    def _handle_output(self, output: Any, _request: object = None) -> None:
        if isinstance(output, io_struct.AbortReq):
            self._running[output.rid].has_ended = True
        elif isinstance(output, io_struct.BatchTokenIDOutput):
            for row, reason in enumerate(output.finished_reasons):
                running = self._running[output.rids[row]]
                running.output_token_ids += io_struct.row_output_ids(output, row)
                running.has_ended |= reason is not None
        elif isinstance(output, io_struct.FlushCacheReqOutput) and not output.success:
            raise RuntimeError(f"SGLang has refused a flush: {output}")

    def _publish(self, batch: Any) -> None:
        if self._lossy:
            self._batches += self._lossy.publish(batch)
        else:
            self._batches.append(msgspec.msgpack.encode(batch))

    def take_batches(self) -> list[bytes | Outage]:
        """Returns the payloads that SGLang has published since the last call."""
        batches = self._batches
        self._batches = []
        return batches

    def add(self, name: str, request: Request) -> RunningRequest:
        """Submits a request. The scheduler receives it in its next step."""
        prompt = request.prompt
        sampling = SamplingParams(
            max_new_tokens=request.answer_tokens, ignore_eos=True, temperature=0
        )
        sampling.normalize(None)
        added = io_struct.TokenizedGenerateReqInput(
            rid=request_id(name),
            input_text=None,
            input_ids=array("q", prompt.tokens),
            input_embeds=None,
            mm_inputs=None,
            token_type_ids=None,
            sampling_params=sampling,
            return_logprob=False,
            logprob_start_len=-1,
            top_logprobs_num=0,
            token_ids_logprob=None,
            stream=False,
            cache_salt=prompt.salt,
            lora_name=prompt.adapter,
            lora_id=adapter_id(prompt),
        )
        self._inputs.append(added)
        no_gpu.answer_seeds[added.rid] = request.answer_seed
        running = self._running[added.rid] = RunningRequest(prompt)
        return running

    def lookup(self, request: RunningRequest) -> tuple[int, int, int, int] | None:
        """Returns the fields of a `Query` that follow its prompt, from the radix tree's own lookup.

        Returns None while events are unpublished, and during an outage.
        """
        prompt = request.prompt
        tree = self._scheduler.tree_cache
        key = RadixKey(
            array("q", prompt.tokens),
            extra_key=adapter_id(prompt),
            is_bigram=tree.tree_core.is_eagle,
            limit=len(prompt.tokens) - 1,
            cache_salt=prompt.salt,
        )
        lookup_end = len(key.page_aligned(tree.page_size))
        found = tree.match_prefix(MatchPrefixParams(key=key))
        self._collect_events()
        if self._unpublished or self._lossy and self._lossy.is_losing:
            return None
        reused = found.device_prefix_len + found.host_hit_length
        return found.device_prefix_len, reused, found.full_kv_hit_length, lookup_end

    def step(self) -> bool:
        """Runs until SGLang has published its events: after a prefill, every 40th decode step, or when it is idle.

        Returns False if it is idle.
        """
        for _ in range(MAX_ITERATIONS):
            self._has_published = False
            self._scheduler.gracefully_exit = False
            self._scheduler.run_event_loop()
            if self._has_published:
                return not self._scheduler.is_fully_idle()
        raise RuntimeError("the engine does not publish its events")

    def run_until_idle(self) -> None:
        for _ in range(MAX_ITERATIONS):
            if not self.step():
                return
        raise RuntimeError("the engine does not finish its requests")

    def abort(self, name: str) -> None:
        self._inputs.append(io_struct.AbortReq(rid=request_id(name)))

    def reset(self, with_host: bool) -> None:
        """Clears the cache of an idle engine, as `/flush_cache` does."""
        if not with_host:
            raise ValueError("SGLang clears both tiers; set resets=device_and_host")
        self._inputs.append(io_struct.FlushCacheReqInput())
        self.step()

    def routes(self) -> dict[str, str]:
        """Returns the responses of SGLang's HTTP server by their paths, composed as its handlers do."""
        state = self._scheduler.get_internal_state(io_struct.GetInternalStateReq())
        server_info = build_server_info(
            self._arguments, self._scheduler.get_init_info()
        )
        server_info["internal_states"] = [state.internal_state]
        server_info["version"] = sglang.__version__
        model = server_info["served_model_name"]
        card = ModelCard(id=model, root=model, max_model_len=settings.MAX_MODEL_LEN)
        return {
            "/v1/models": ModelList(data=[card]).model_dump_json(),
            "/server_info": json.dumps(msgspec_to_builtins(server_info)),
        }


def request_id(name: str) -> str:
    """SGLang aborts all requests whose ids start with the given one, so no id may be the start of another."""
    return f"{name}."


def adapter_id(prompt: Prompt) -> str | None:
    """Returns an id with the 32 characters that SGLang's have."""
    return prompt.adapter.ljust(32, "0") if prompt.adapter else None
