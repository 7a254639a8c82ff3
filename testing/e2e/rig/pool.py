"""A real Mooncake store without GPU, and the keys that engines use in it."""

import hashlib
import pickle
import socket
import struct
import sys
from multiprocessing import Pipe

from rig import processes, tools, web
from rig.node import Node
from rig.processes import ports, until

# Calls the methods of a store. It has a process of its own, so that a test can kill its segment.
SERVE_STORE = """
import sys
from multiprocessing.connection import Connection
from mooncake.store import MooncakeDistributedStore

pipe, store = Connection(int(sys.argv[1])), MooncakeDistributedStore()
while True:
    method, arguments = pipe.recv()
    pipe.send(getattr(store, method)(*arguments))
"""


def start(name, *command, **options):
    env = {
        "PYTHONPATH": tools.MOONCAKE.folder,
        "LD_LIBRARY_PATH": tools.MOONCAKE.library_path,
    }
    return processes.start(name, *command, env=env, **options)


class Master:
    def __init__(self, lease_ms=500, client_ttl_s=60):
        self.rpc_port = next(ports)
        port = next(ports)
        self.address = f"127.0.0.1:{port}"
        self.flags = [
            f"--rpc_port={self.rpc_port}",
            f"--metrics_port={port}",
            "--logtostderr",
        ]
        self.flags += [
            f"--default_kv_lease_ttl={lease_ms}",
            f"--client_ttl={client_ttl_s}",
        ]
        self.start()

    def start(self):
        program = tools.MOONCAKE / "mooncake/mooncake_master"
        program.chmod(0o755)
        self.process = start("master", program, *self.flags)

        def serves():
            socket.create_connection(("127.0.0.1", self.rpc_port)).close()
            return web.call(self.address, "/health")

        until("the master serves", serves, process=self.process)

    def metric(self, name):
        return web.metric(self.address, f"master_{name}")


class StoreClient:
    """Forwards method calls to a `MooncakeDistributedStore`, which adds a segment on `host`."""

    def __init__(self, master, host, megabytes=64):
        self.pipe, other_end = Pipe()
        with other_end:
            descriptor = other_end.fileno()
            self.process = start(
                f"store-{host}",
                sys.executable,
                "-c",
                SERVE_STORE,
                descriptor,
                pass_fds=[descriptor],
            )
        name = f"{host}:{next(ports)}"
        rpc = f"127.0.0.1:{master.rpc_port}"
        assert (
            self.setup(name, "P2PHANDSHAKE", megabytes << 20, 16 << 20, "tcp", "", rpc)
            == 0
        )

    def __getattr__(self, method):
        def forward(*arguments):
            self.pipe.send((method, arguments))
            assert self.pipe.poll(120), f"{method} hangs"
            return self.pipe.recv()

        return forward

    def store(self, blocks):
        """Stores the keys of each block."""
        keys = [key for block in blocks for key in block]
        assert self.put_batch(keys, [b"v"] * len(keys)) == 0


def pool_config(master, model, keys, algorithm="sha256", block_size=16, timeout="10s"):
    """Returns the configuration of a pool whose id is its model. Its first master does not exist."""
    return f"""
        [[pools]]
        id = "{model}"
        model = "{model}"
        masters = ["http://127.0.0.1:1", "http://{master.address}"]
        block_size = {block_size}
        keys = {{ {keys} }}
        hash_profile = {{ algorithm = "{algorithm}" }}
        timeout = "{timeout}"
        """


def node_with_pools(config, *flags, env=None):
    node = Node(*flags, config=config, env=env)
    until(
        "the node has found the masters",
        lambda: all(
            pool["state"] != "unknown" for pool in node.call("/v1/workers")["pools"]
        ),
    )
    return node


def full_blocks(tokens, block_size):
    return (
        tuple(tokens[end - block_size : end])
        for end in range(block_size, len(tokens) + 1, block_size)
    )


def vllm_hashes(tokens, block_size=16, seed="vllm-none-hash"):
    digest = hashlib.sha256(pickle.dumps(seed, protocol=5)).digest()
    for block in full_blocks(tokens, block_size):
        digest = hashlib.sha256(
            pickle.dumps((digest, block, None), protocol=5)
        ).digest()
        yield digest.hex()


def vllm_keys(hashes, tp=1):
    """Returns the keys of each block, as vLLM 0.36 writes them. test_stores.py has the real connector."""
    return [
        [
            f"Llama-3.1-8B@tp_rank:{rank}@pcp0@dcp0@layers:0-32@group:0@{it}"
            for rank in range(tp)
        ]
        for it in hashes
    ]


def ascend_keys(hashes, tp=1):
    """Returns the keys of each block, by `PoolKey` in vllm-ascend 0.18.0."""
    return [
        [
            f"Qwen3-8B@pcp0@dcp0@head_or_tp_rank:{rank}@pp_rank:0@{it}"
            for rank in range(tp)
        ]
        for it in hashes
    ]


def sglang_hashes(tokens):
    digest = b""
    for page in full_blocks(tokens, 16):
        digest = hashlib.sha256(digest + struct.pack("<16I", *page)).digest()
        yield digest


def sglang_keys(tokens, suffixes=("0_k", "0_v")):
    return [
        [f"org-M_{digest.hex()}_{suffix}" for suffix in suffixes]
        for digest in sglang_hashes(tokens)
    ]
