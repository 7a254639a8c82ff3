"""A real Mooncake store without GPU, and kvindex nodes that use it. For .ci/pool-checks and bench/pool.py."""

import atexit
import fcntl
import hashlib
import http.client
import json
import multiprocessing
import os
import pickle
import platform
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from itertools import count
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TOOLS = ROOT / "target/ci-tools/mooncake"
WHEEL = "mooncake-transfer-engine-non-cuda==0.3.13.post1"
LIBRARIES = ["libibverbs1", "libnl-3-200", "libnl-route-3-200", "libnuma1"]
KVINDEX = Path(os.environ.get("KVINDEX_BIN", ROOT / "target/debug/kvindex")).resolve()
ports = count(20000)


def download():
    """Unpacks the wheel and its libraries into target/. Uses its own package lists, so it needs no root."""
    shutil.rmtree(TOOLS, ignore_errors=True)
    (TOOLS / "lists/partial").mkdir(parents=True)
    apt = ["apt-get", "-qq", "-o", f"Dir::State::lists={TOOLS}/lists", "-o", f"Dir::Cache={TOOLS}/lists"]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", ".", WHEEL]
    subprocess.run(pip, cwd=TOOLS, check=True)
    subprocess.run([*apt, "update"], cwd=TOOLS)  # may fail for a source that is not needed
    subprocess.run([*apt, "download", *LIBRARIES], cwd=TOOLS, check=True)
    for package in TOOLS.glob("*.deb"):
        subprocess.run(["dpkg", "-x", package, TOOLS], check=True)
    (TOOLS / "mooncake/mooncake_master").chmod(0o755)
    (TOOLS / WHEEL).touch()


def enter():
    """Restarts the script in a network namespace, because a store client binds all addresses. Then changes to a
    temporary folder."""
    if "KVINDEX_RIG" not in os.environ:
        unshare = ["unshare", "--net"] + (["--map-root-user"] if os.getuid() else [])
        try:
            if not (TOOLS / WHEEL).exists():
                download()
            subprocess.run([*unshare, "true"], check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            if os.environ.get("CI") == "true" and platform.machine() == "x86_64":
                raise
            print(f"SKIPPED: cannot run Mooncake: {error}")
            sys.exit(0)
        libraries = ":".join({str(path.parent) for path in TOOLS.glob("**/*-linux-gnu/*.so.*")})
        env = dict(os.environ, KVINDEX_RIG="1", PYTHONPATH=str(TOOLS), LD_LIBRARY_PATH=libraries)
        os.execvpe("unshare", [*unshare, sys.executable, "-uB", *sys.argv], env)
    del os.environ["KVINDEX_RIG"]
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, 0x8914, struct.pack("16sH22x", b"lo", 1))  # SIOCSIFFLAGS: up
    os.chdir(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, os.getcwd())


def start(*command, **options):
    """Starts a process that ends with the script."""
    process = subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL, **options)
    atexit.register(process.kill)
    return process


def until(what, condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError:
            pass
        time.sleep(0.05)
    raise TimeoutError(what)


def call(port, path, body=None):
    """Returns the text of a successful response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("POST" if body else "GET", path, body and json.dumps(body))
    response = connection.getresponse()
    text = response.read().decode()
    if response.status != 200:
        raise OSError(f"{path}: {response.status} {text}")
    return text


def metric(port, name):
    return next(float(line.split()[-1]) for line in call(port, "/metrics").splitlines() if line.startswith(name + " "))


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


class Node:
    def __init__(self, config, *flags):
        self.port = next(ports)
        self.file = Path(f"{self.port}.toml")
        self.file.write_text(config)
        start(KVINDEX, "serve", "--config", self.file, "--listen", f"127.0.0.1:{self.port}", "--log-filter", "error", *flags)
        until("the node is ready", lambda: call(self.port, "/readyz"))
        until("the node has found the masters", lambda: all(pool["state"] != "unknown" for pool in self.call("/v1/workers")["pools"]))

    def call(self, path, body=None):
        return json.loads(call(self.port, path, body))

    def add_worker(self, worker_id, model, cached, block_size=16, medium="GPU", **fields):
        """Registers a worker that has cached these tokens."""
        self.call("/v1/workers", {"worker_id": worker_id, "model": model, **fields})
        hashes = list(range(1, len(cached) // block_size + 1))
        event = {"type": "stored", "block_hashes": hashes, "token_ids": cached, "block_size": block_size, "medium": medium}
        self.call("/v1/publish", {"worker_id": worker_id, "generation": 1, "seq": 0, "events": [event]})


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
