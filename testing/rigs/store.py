"""A real Mooncake store without GPU. For .ci/pool-checks and bench/pool.py."""

import atexit
import hashlib
import multiprocessing
import os
import pickle
import socket
import subprocess

from processes import ROOT, call, enter_namespace, ports, start, until

TOOLS = ROOT / "target/ci-tools/mooncake"


def enter():
    libraries = ["libibverbs1", "libnl-3-200", "libnl-route-3-200", "libnuma1"]
    enter_namespace(TOOLS, ["mooncake-transfer-engine-non-cuda==0.3.13.post1"], libraries)
    (TOOLS / "mooncake/mooncake_master").chmod(0o755)


class Master:
    def __init__(self, lease_ms=500, client_ttl_s=60):
        self.rpc_port, self.port = next(ports), next(ports)
        self.flags = [f"--rpc_port={self.rpc_port}", f"--metrics_port={self.port}", "--logtostderr",
                      f"--default_kv_lease_ttl={lease_ms}", f"--client_ttl={client_ttl_s}"]
        self.start()

    def start(self):
        self.process = start(TOOLS / "mooncake/mooncake_master", *self.flags, stderr=subprocess.DEVNULL)
        until("the master serves", lambda: socket.create_connection(("127.0.0.1", self.rpc_port)) and call(self.port, "/health"))


class StoreClient:
    """A process with a `MooncakeDistributedStore`, whose methods this object forwards. It adds a segment on `host`."""

    def __init__(self, master, host, megabytes=64):
        self.pipe, other_end = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(target=self._serve, args=[other_end], daemon=True)
        self.process.start()
        other_end.close()
        atexit.register(self.process.kill)
        name, rpc = f"{host}:{next(ports)}", f"127.0.0.1:{master.rpc_port}"
        assert self.setup(name, "P2PHANDSHAKE", megabytes << 20, 16 << 20, "tcp", "", rpc) == 0

    @staticmethod
    def _serve(pipe):
        from mooncake.store import MooncakeDistributedStore

        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        store = MooncakeDistributedStore()
        while True:
            method, arguments = pipe.recv()
            pipe.send(getattr(store, method)(*arguments))

    def __getattr__(self, method):
        def forward(*arguments):
            self.pipe.send((method, arguments))
            assert self.pipe.poll(120), f"{method} hangs"
            return self.pipe.recv()

        return forward

    def store(self, blocks):
        keys = [key for block in blocks for key in block]
        assert self.put_batch(keys, [b"v"] * len(keys)) == 0


def pool_config(master, model, keys, algorithm="sha256", block_size=16, timeout="10s"):
    """Returns a pool whose id is its model. Its first master does not exist."""
    return f"""
        [[pools]]
        id = "{model}"
        model = "{model}"
        masters = ["http://127.0.0.1:1", "http://127.0.0.1:{master.port}"]
        block_size = {block_size}
        keys = {{ {keys} }}
        hash_profile = {{ algorithm = "{algorithm}" }}
        timeout = "{timeout}"
        """


def vllm_hashes(tokens, block_size=16, seed="vllm-none-hash"):
    digest = hashlib.sha256(pickle.dumps(seed, protocol=5)).digest()
    for block in zip(*[iter(tokens)] * block_size):
        digest = hashlib.sha256(pickle.dumps((digest, block, None), protocol=5)).digest()
        yield digest.hex()


def vllm_keys(hashes, tp=1):
    """Returns the keys of each block."""
    return [[f"Llama-3.1-8B@tp_rank:{rank}@pcp0@dcp0@pp_rank:0@group:0@{hash}" for rank in range(tp)] for hash in hashes]


def ascend_keys(hashes, tp=1):
    tail = "pp_rank:0@group:0@cache_role:kv@cache_family:default"
    return [[f"Qwen3-8B@pcp0@dcp0@head_or_tp_rank:{rank}@{tail}@{hash}" for rank in range(tp)] for hash in hashes]
