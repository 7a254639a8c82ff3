"""Real vLLM and SGLang servers on a CPU."""

import json
import os
from pathlib import Path

from rig import processes, tools, web
from rig.processes import ports, until

HERE = Path(__file__).parent
MODEL = "smol"
ALIAS = "smol-latest"
ADAPTER = "adapter"
BLOCK_SIZE = 16
CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
VLLM_GENERATE = "/inference/v1/generate"
SGLANG_GENERATE = "/generate"
MAX_RANKS = 2
NOT_STREAMED = {"stream": False, "stream_options": None}
VLLM_ENV = {
    "PYTHONPATH": HERE / "vllm_plugin",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": 1,
    "VLLM_WORKER_MULTIPROC_METHOD": "fork",  # saves importing everything again
}

# Gives vLLM its fast tokenizer.
FASTOKENS_ENV = {"NO_MODEL_FASTOKENS": tools.FASTOKENS.folder}


class Engine:
    """Starts an engine with further flags, fields of `--kv-events-config` and variables. Does not wait for it."""

    model_files = tools.MODEL_FILES
    template_flags = ("--chat-template", HERE / "chat_template.jinja")

    def __init__(
        self,
        *flags,
        host="127.0.0.1",
        port=None,
        ranks=1,
        has_events=True,
        events=None,
        env=None,
    ):
        self.host = host
        number = next(ports)
        self.port = port or number
        self.address = f"{self.host}:{self.port}"
        self.ranks = ranks
        self.worker_id = f"{self.kind}-{number}"
        # Rank n adds n to both ports.
        self.event_port, self.replay_port = (
            [next(ports) for _ in range(MAX_RANKS)][0] for _ in range(2)
        )
        sockets = {
            "endpoint": f"tcp://*:{self.event_port}",
            "replay_endpoint": f"tcp://*:{self.replay_port}",
        }
        events = {
            "enable_kv_cache_events": True,
            "publisher": "zmq",
            **sockets,
            **(events or {}),
        }
        self.flags = [
            *("--host", self.host, "--port", self.port, *self.template_flags),
            *(("--kv-events-config", json.dumps(events)) if has_events else ()),
            *flags,
        ]
        self.owner = processes.scopes[-1]
        self.env = {
            "HF_HUB_OFFLINE": 1,
            "OMP_NUM_THREADS": 1,
            "HOME": self.tool / "home",
            **(env or {}),
        }
        self.start()

    def launch(self, *arguments, env):
        python = self.tool / "bin/python"
        self.arguments = [str(argument) for argument in arguments]
        with processes.within(self.owner):
            self.process = processes.start(
                self.worker_id, python, *arguments, env=self.env | env
            )

    def wait_until_ready(self):
        def is_ready():
            return web.send(self.address, "/health").status == 200

        until(f"{self.worker_id} is ready", is_ready, seconds=900, process=self.process)
        return self

    def call(self, path, body=None):
        return json.loads(web.call(self.address, path, body))

    def counted_tokens(self):
        """Returns the prompt tokens that were cached, and all prompt tokens, by the engine's own counters."""
        return [web.metric(self.address, series) for series in self.token_counters]

    def register(self, node, event_port=None, *, replay=True, flags=()):
        """Registers the engine by its address. `event_port` is that of a relay, which may come without `replay`."""
        sockets = []
        if event_port:
            sockets += ["--endpoint", f"tcp://127.0.0.1:{event_port}"]
            sockets += (
                ["--replay-endpoint", f"tcp://127.0.0.1:{self.replay_port}"]
                if replay
                else []
            )
        return node.command(
            "register", self.worker_id, "--address", self.address, *sockets, *flags
        )


class Vllm(Engine):
    """vLLM with the plugin in vllm_plugin/ in place of the model. It has a second model name and a LoRA adapter.

    `connector` is one of rig/connectors.py. The answers depend on the model's path, `--revision` and `--dtype`.
    """

    kind = "vllm"
    tool = tools.VLLM
    token_counters = "vllm:prefix_cache_hits_total", "vllm:prefix_cache_queries_total"
    fault_flags = "--middleware", "no_model.faults.Faults"

    def __init__(self, *flags, connector=None, env=None, **options):
        self.connector = connector
        if connector:
            flags = *flags, "--kv-transfer-config", json.dumps(connector.config)
            env = connector.env | (env or {})
            options["host"] = connector.host
        super().__init__(*flags, env=env, **options)

    def start(self):
        adapter = self.owner.folder / "adapter"
        adapter.mkdir(exist_ok=True)
        (adapter / "adapter_config.json").write_text(
            '{"r": 8, "lora_alpha": 8, "target_modules": ["q_proj"]}'
        )
        ranks = [
            "--data-parallel-size",
            self.ranks,
            "--api-server-count",
            1,
            "--distributed-executor-backend",
            "uni",
        ]
        self.launch(
            *(
                self.tool / "bin/vllm",
                "serve",
                self.model_files / "files",
                "--served-model-name",
                MODEL,
                ALIAS,
            ),
            *("--enforce-eager", "--max-model-len", 2048, "--block-size", BLOCK_SIZE),
            *(
                "--num-gpu-blocks-override",
                512,
                "--enable-lora",
                "--lora-modules",
                f"{ADAPTER}={adapter}",
            ),
            *(
                "--enable-auto-tool-choice",
                "--tool-call-parser",
                "hermes",
                *self.fault_flags,
            ),
            # The first flag adds `cached_tokens` to responses, the second the `/render` routes.
            *("--enable-prompt-tokens-details", "--enable-scale-out"),
            *(ranks if self.ranks > 1 else []),
            *self.flags,
            env=VLLM_ENV
            | {
                "VLLM_SERVER_DEV_MODE": 1
            },  # for /reset_prefix_cache, /sleep and /collective_rpc
        )

    def version(self):
        return self.call("/version")["version"]

    def token_ids(self, path, body):
        """Returns the token ids that the engine computes for a request."""
        if path == VLLM_GENERATE:
            return body["token_ids"]
        rendered = self.call(f"{path}/render", body | NOT_STREAMED)
        return (rendered[0] if isinstance(rendered, list) else rendered)["token_ids"]

    def clear_cache(self):
        web.call(self.address, "/reset_prefix_cache", method="POST")

    def running_requests(self):
        return web.metric(self.address, "vllm:num_requests_running")

    def computed_tokens(self):
        """Returns the prompt tokens that the engine has computed itself."""
        return self._tokens("prompt_tokens_by_source", "local_compute")

    def received_tokens(self):
        """Returns the prompt tokens whose KV came through the connector."""
        return self._tokens("prompt_tokens_by_source", "external_kv_transfer")

    def pulled_tokens(self):
        """Returns the prompt tokens whose KV came from a peer's host tier."""
        return self._tokens("prompt_tokens_cached_by_source", "p2p")

    def _tokens(self, counter, source):
        labels = f'engine="0",model_name="{MODEL}",source="{source}"'
        return web.metric(self.address, f"vllm:{counter}_total{{{labels}}}")

    def erase_block(self, position):
        """Erases the KV of the last request's block at this position. The engine still takes it for cached."""
        self.call("/collective_rpc", {"method": "erase_block", "args": [str(position)]})

    def fail_paths(self, statuses):
        """Answers the paths that end with a key with its status. Replaces the earlier faults."""
        self.call("/faults", statuses)

    def set_step_seconds(self, seconds):
        """Sets the time that a step takes besides its tokens."""
        self.call(
            "/collective_rpc", {"method": "set_step_seconds", "args": [str(seconds)]}
        )

    def set_token_seconds(self, seconds):
        """Sets the time to compute one token of a prompt or a response."""
        self.call(
            "/collective_rpc", {"method": "set_token_seconds", "args": [str(seconds)]}
        )

    def signal_core(self, signal):
        """Sends a signal to the processes behind the HTTP server."""
        for children in Path(f"/proc/{self.process.pid}/task").glob("*/children"):
            for child in children.read_text().split():
                os.kill(int(child), signal)


class VisionVllm(Vllm):
    """vLLM for a model that reads images, with that model's own template."""

    model_files = tools.VISION_MODEL_FILES
    template_flags = ()


class RustVllm(Vllm):
    """vLLM with its HTTP server in Rust, which takes no middleware."""

    fault_flags = ()

    def __init__(self):
        super().__init__(env={"VLLM_USE_RUST_FRONTEND": 1})


class VllmWithModel(Vllm):
    """vLLM that really computes SmolLM2-135M-Instruct, on one core and with the model's own chat template."""

    model_files = tools.MODEL_WEIGHTS
    template_flags = ()


class Sglang(Engine):
    """SGLang with one layer of random weights."""

    kind = "sglang"
    tool = tools.SGLANG
    token_counters = "sglang:cached_tokens_total", "sglang:prompt_tokens_total"

    def start(self):
        # On a plain CPU, SGLang imports this name and never calls it.
        shim = self.owner.folder / "shim/vllm/_custom_ops.py"
        shim.parent.mkdir(parents=True, exist_ok=True)
        shim.write_text("rotary_embedding = None\n")
        self.launch(
            *(
                "-m",
                "sglang.launch_server",
                "--model-path",
                self.model_files / "files",
                "--served-model-name",
                MODEL,
            ),
            *(
                "--load-format",
                "dummy",
                "--json-model-override-args",
                '{"num_hidden_layers": 1}',
            ),
            *(
                "--device",
                "cpu",
                "--attention-backend",
                "torch_native",
                "--dtype",
                "float32",
            ),
            # Servers that start together may otherwise choose the same one. Each rank needs its own.
            *(("--nccl-port", next(ports)) if self.ranks == 1 else ()),
            *("--disable-overlap-schedule", "--sleep-on-idle", "--skip-server-warmup"),
            *(
                "--context-length",
                4096,
                "--page-size",
                BLOCK_SIZE,
                "--max-total-tokens",
                512 * BLOCK_SIZE,
            ),
            *(
                "--tool-call-parser",
                "qwen",
                "--enable-cache-report",
                "--enable-metrics",
            ),
            *self.flags,
            env={
                "PYTHONPATH": shim.parents[1],
                "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": 0,
                **self._shared_cores(),
            },
        )

    def _shared_cores(self):
        """By default, each rank needs a NUMA node of its own."""
        cores = ",".join(map(str, os.sched_getaffinity(0)))
        shared = {"SGLANG_CPU_OMP_THREADS_BIND": "|".join(self.ranks * [cores])}
        return shared if self.ranks > 1 else {}

    def version(self):
        return self.call("/server_info")["version"]

    def token_ids(self, path, body):
        """Returns the token ids that the engine computes for a chat, a completion or a generate call."""
        prompt = body.get("prompt") or body.get("text") or body.get("input_ids")
        if isinstance(prompt, list) and len(prompt) == 1:
            (prompt,) = prompt
        if isinstance(prompt, list):
            return prompt
        # Unlike the chat route, this one refuses `continue_final_message` without a generation prompt.
        fields = {"prompt": prompt, "add_generation_prompt": True}
        return self.call("/tokenize", body | NOT_STREAMED | fields)["tokens"]

    def clear_cache(self):
        until(
            "the idle engine clears its cache",
            lambda: web.call(self.address, "/flush_cache", method="POST"),
        )

    def running_requests(self):
        return sum(rank["num_running_reqs"] for rank in self.call("/v1/loads")["loads"])


class SglangHalf(Sglang):
    """SGLang with the role `prefill` or `decode`. Needs `tools.MOONCAKE`, which moves the KV over TCP."""

    def __init__(self, role):
        super().__init__(
            *("--disaggregation-mode", role),
            *("--disaggregation-transfer-backend", "mooncake_tcp"),
            *("--disaggregation-bootstrap-port", next(ports)),
            # The default needs CUDA.
            *("--disaggregation-decode-retraction-backup", "cpu_tensor"),
        )

    def launch(self, *arguments, env):
        for_mooncake = {
            "PYTHONPATH": f"{env['PYTHONPATH']}:{tools.MOONCAKE.folder}",
            "LD_LIBRARY_PATH": tools.MOONCAKE.library_path,
            "SGLANG_HOST_IP": self.host,
        }
        super().launch(*arguments, env=env | for_mooncake)
