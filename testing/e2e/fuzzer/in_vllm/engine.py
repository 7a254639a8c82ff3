"""vLLM's real `EngineCore` around an executor that computes nothing.

Planner, scheduler, caches, offloading manager and the encoding of events are vLLM's own.
"""

import random
from concurrent.futures import Future
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace

import msgspec
from no_model.layouts import PAGE_BYTES, layer_configs
from vllm import config as settings
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingWorkerMetadata,
)
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.v1.core import kv_cache_planning
from vllm.v1.core.encoder_cache_manager import EncoderCacheManager
from vllm.v1.engine import core
from vllm.v1.outputs import DraftTokenIds, KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus

from fuzzer.in_vllm.blind_spots import BlindSpots
from fuzzer.in_vllm.routes import routes
from fuzzer.traffic import ADAPTERS

MAX_MODEL_LEN = 65_536
# Blocks of at most this many tokens belong to short windows, which need no more than their steps in flight.
TINY_BLOCK = 8
MODEL = settings.ModelConfig(
    model=str(Path(__file__).with_name("model")),
    dtype="float16",
    skip_tokenizer_init=True,
    max_model_len=MAX_MODEL_LEN,
)


def ignore(*_, **__):
    return None


# One process makes many engines, and must be able to free them.
core.freeze_gc_heap = ignore
# vLLM would refuse a cache that is smaller than the longest possible prompt.
kv_cache_planning._check_enough_kv_cache_memory = ignore


class Engine:
    def __init__(self, scenario):
        self._executor = Executor(scenario.layout)
        self._core = core.EngineCore(
            vllm_config(scenario), lambda _: self._executor, collect_stats=False
        )
        scheduler = self._scheduler = self._executor.scheduler = self._core.scheduler
        # The model reads no images, so vLLM has given it no budget for them.
        scheduler.max_num_encoder_input_tokens = 1 << 20
        scheduler.encoder_cache_manager = EncoderCacheManager(cache_size=1 << 20)
        scheduler.kv_event_publisher.publish = self._publish
        self._blind_spots = BlindSpots(scheduler.kv_cache_manager)
        self._config_stats = config_stats(scheduler.connector)
        self._batches = []
        self._has_unannounced_reset = False

    def _publish(self, batch):
        batch.data_parallel_rank = 0
        self._batches.append(msgspec.msgpack.encode(batch))

    def take_batches(self):
        """Returns the payloads that vLLM has published since the last call."""
        batches = self._batches
        self._batches = []
        return batches

    def add(self, name, request):
        """Submits a request of traffic.py, and returns vLLM's."""
        prompt = request.prompt
        report = {"kv_cache_report_mode": "full"} if request.has_full_report else None
        sampling = SamplingParams(
            max_tokens=request.answer_tokens, ignore_eos=True, extra_args=report
        )
        added = Request(
            name,
            prompt.tokens.tolist(),
            sampling,
            None,
            mm_features=[image_feature(image) for image in prompt.images] or None,
            lora_request=prompt.adapter and lora_request(prompt.adapter),
            cache_salt=prompt.salt,
            block_hasher=self._core.request_block_hasher,
        )
        self._executor.answers[name] = random.Random(request.answer_seed)
        self._scheduler.add_request(added)
        return added

    def lookup(self, request):
        """Returns the tokens that the scheduler would reuse now: from the device alone, in all, and from the device if
        it had every block that looks cached.

        Returns None while events are unpublished, or a copy to the host is under way.
        """
        manager = self._scheduler.kv_cache_manager
        if self._has_unannounced_reset or manager.block_pool.kv_event_queue:
            return None
        # In the mode `full`, the lookup itself would cause events.
        mode = request.kv_cache_report_mode
        request.kv_cache_report_mode = "incremental"
        _, on_device, *_ = manager.get_computed_blocks(request)
        apparent = total = on_device
        if self._blind_spots.exist():
            with self._blind_spots.added_to_cache():
                _, apparent, *_ = manager.get_computed_blocks(request)
        if self._scheduler.connector:
            total = self._lookup_with_host(request, on_device)
        request.kv_cache_report_mode = mode
        return None if total is None else (on_device, total, apparent)

    def _lookup_with_host(self, request, on_device):
        """Combines the two tiers as `Scheduler.schedule` does."""
        connector = self._scheduler.connector
        _, local, _, has_diverged = self._scheduler._get_local_prefix_cache_hit(request)
        partial_tail = local % self._scheduler.block_size
        whole_blocks = local - partial_tail
        loaded, _ = connector.get_num_new_matched_tokens(request, whole_blocks)
        connector.connector_scheduler._release_step()
        if loaded is None:
            return None
        if loaded > partial_tail:
            return whole_blocks + loaded
        return on_device if has_diverged else local

    def step(self):
        """Runs until the core has handled one output and published its events. Returns False if it is idle."""
        while self._scheduler.has_requests() or self._core.batch_queue:
            outputs, has_executed = self._core.step_fn()
            self._core.post_step(has_executed)
            if outputs is not None:
                self._has_unannounced_reset = False
                return True
        return False

    def run_until_idle(self):
        for _ in range(20_000):
            if not self.step():
                return
        raise RuntimeError("the engine does not finish its requests")

    def abort(self, name):
        self._scheduler.finish_requests([name], RequestStatus.FINISHED_ABORTED)

    def reset(self, with_host):
        """Clears the cache of an idle engine. vLLM announces that with its next step."""
        is_reset = self._scheduler.reset_prefix_cache(reset_connector=with_host)
        self._has_unannounced_reset |= is_reset
        if is_reset:
            self._blind_spots.forget_reports()

    def routes(self, model):
        """Returns the responses of vLLM's HTTP server, by their paths."""
        adapters = [lora_request(name) for name in ADAPTERS]
        return routes(self._core.vllm_config, model, adapters, self._config_stats)

    def close(self):
        self._scheduler.shutdown()


class Executor:
    """Returns random tokens, accepts a random number of drafts, and ends each copy to the host a step after its start."""

    def __init__(self, layout):
        self.scheduler = None
        # The source of each request's tokens.
        self.answers = {}
        self._layout = layout
        self._dice = random.Random(0)
        self._running_stores = []
        self._output = None

    def get_kv_cache_layer_configs(self):
        groups = [asdict(group) for group in self._layout.groups]
        return [layer_configs(groups, self._layout.drafts)]

    def get_supported_kv_cache_layouts(self):
        return [["LBHNC"]]

    def determine_available_memory(self):
        return [1 << 40]

    def compile_or_warm_up_model(self):
        return []

    def collective_rpc(self, *_, **__):
        return []

    def execute_model(self, step, non_block):
        names = list(step.num_scheduled_tokens)
        sampled = [self._sample(name, step) for name in names]
        self._output = ModelRunnerOutput(req_ids=names, sampled_token_ids=sampled)
        if step.kv_connector_metadata:
            self._output.kv_connector_output = self._copy(step.kv_connector_metadata)
        return completed(self._output)

    def _sample(self, name, step):
        if self.scheduler.requests[name].is_prefill_chunk:
            return []
        drafts = step.scheduled_spec_decode_tokens.get(name, ())
        accepted = self._dice.randint(0, len(drafts))
        return [self.answers[name].randrange(100, 30_000) for _ in range(1 + accepted)]

    def _copy(self, jobs):
        finished = dict.fromkeys([*self._running_stores, *jobs.load_jobs], 1)
        self._running_stores = list(jobs.store_jobs)
        loads = jobs.load_jobs.values()
        return KVConnectorOutput(
            finished_recving={load.req_id for load in loads if not load.sync},
            kv_connector_worker_meta=OffloadingWorkerMetadata(finished)
            if finished
            else None,
        )

    def sample_tokens(self, _grammar, non_block=False):
        return completed(self._output) if non_block else self._output

    def take_draft_token_ids(self):
        names = self._output.req_ids
        return DraftTokenIds(names, [[7] * self._layout.drafts for _ in names])

    def __getattr__(self, _name):
        return ignore


class Speculation:
    """What the configuration of an EAGLE or MTP drafter tells the scheduler. All other settings are off."""

    def __init__(self, layout):
        self.num_speculative_tokens = layout.drafts
        self.max_num_new_slots_for_drafting = 0
        self.speculator_config = SimpleNamespace(
            num_scheduled_spec_tokens=layout.drafts,
            num_lookahead_tokens=layout.drafts,
            num_prefill_lookahead_tokens=layout.lookahead,
            num_hash_lookahead_tokens=layout.lookahead,
        )

    def __getattr__(self, _name):
        return None


def vllm_config(scenario):
    layout = scenario.layout
    step_tokens = max(scenario.step_tokens, 2 * layout.largest_block)
    blocks = device_blocks(scenario, step_tokens)
    retention = scenario.retention_blocks
    config = settings.VllmConfig(
        model_config=MODEL,
        cache_config=settings.CacheConfig(
            block_size=min(group.block for group in layout.groups),
            num_gpu_blocks_override=blocks,
            prefix_match_unit=layout.match_unit,
            prefix_caching_hash_algo=scenario.hash_algorithm,
            prefix_cache_retention_interval=retention
            and retention * layout.largest_block,
            enable_mamba_shared_prefix_checkpoint=scenario.shared_prefix_checkpoints,
        ),
        scheduler_config=settings.SchedulerConfig(
            max_num_seqs=64,
            max_num_batched_tokens=step_tokens,
            max_model_len=MAX_MODEL_LEN,
            is_encoder_decoder=False,
            async_scheduling=scenario.overlapping_steps,
            disable_hybrid_kv_cache_manager=False,
        ),
        kv_events_config=settings.KVEventsConfig(
            enable_kv_cache_events=True, publisher="null"
        ),
        kv_transfer_config=offloading(scenario, blocks) if scenario.host_size else None,
    )
    # These are set afterwards, because vLLM would look for further ranks and for a drafter's model.
    config.parallel_config.decode_context_parallel_size = layout.dcp
    if layout.drafts:
        config.speculative_config = Speculation(layout)
        config.num_hash_lookahead_tokens = layout.lookahead
    return config


def device_blocks(scenario, step_tokens):
    tokens = scenario.cache_tokens * scenario.text_scale + 3 * scenario.shared_tokens
    blocks = 0
    for group in scenario.layout.groups:
        if group.kind == "ring":
            blocks += 64
        elif group.block <= TINY_BLOCK:
            blocks += (2 * step_tokens + 256) // group.block
        else:
            blocks += tokens // group.block + 4 + scenario.layout.drafts
    return blocks


def offloading(scenario, device_blocks):
    options = {
        "cpu_bytes_to_use": int(scenario.host_size * device_blocks) * PAGE_BYTES,
        "self_describing_kv_events": scenario.self_describing_events,
        "blocks_per_chunk": scenario.host_chunk_blocks,
        "eviction_policy": scenario.host_eviction,
        "offload_prompt_only": not scenario.offloads_answers,
    }
    return settings.KVTransferConfig(
        kv_connector="OffloadingConnector",
        kv_role="kv_both",
        kv_connector_extra_config=options,
    )


def config_stats(connector):
    """Returns the connector's first statistics, the only ones with its configuration; None without a connector."""
    return connector and connector.get_kv_connector_stats().to_dict()


def image_feature(image):
    return MultiModalFeatureSpec(
        data={},
        modality="image",
        identifier=image.identifier,
        mm_hash=image.identifier,
        mm_position=PlaceholderRange(offset=image.offset, length=image.length),
    )


def lora_request(name):
    return LoRARequest(name, ord(name), f"/adapters/{name}")


def completed(value):
    future = Future()
    future.set_result(value)
    return future
