"""kvindex nodes, alone and in a cluster."""

import json

from rig import KVINDEX, processes, web
from rig.processes import ports, until


class Node:
    """`kvindex serve` with further flags, and with the text of a configuration file. Returns when the node is ready."""

    def __init__(self, *flags, config="", env=None, wait=True, program=KVINDEX):
        self.port = next(ports)
        self.address = f"127.0.0.1:{self.port}"
        self.config = processes.folder() / f"node-{self.port}.toml"
        self.config.write_text(config)
        self._flags = flags
        self._env = env
        self.start(wait=wait, program=program)

    @classmethod
    def inside_router(cls):
        """Returns a node that is not started. Give it to a `Router` with `runs_node`."""
        node = cls.__new__(cls)
        node.address = f"127.0.0.1:{next(ports)}"
        return node

    def start(self, *, wait=True, program=KVINDEX):
        command = [
            program,
            "serve",
            "--config",
            self.config,
            "--listen",
            self.address,
            *self._flags,
        ]
        self.process = processes.start(f"node-{self.port}", *command, env=self._env)
        if wait:
            self.wait_until_ready()

    def wait_until_ready(self):
        until(
            "the node is ready",
            lambda: web.call(self.address, "/readyz"),
            process=self.process,
        )

    def call(self, path, body=None):
        # The long deadline keeps a busy node from rejecting the call.
        return json.loads(
            web.call(self.address, path, body, headers={"grpc-timeout": "60S"})
        )

    def change(self, path, body):
        """Makes a change that is safe to repeat. An election can leave its outcome unknown; the status is 503 then."""

        def is_decided():
            with web.send(
                self.address, path, body, {"grpc-timeout": "60S"}
            ) as response:
                assert response.status in (200, 503), response.read()
                return response.status == 200

        until(f"{path} is decided", is_decided)

    def command(self, *words, **options):
        """Runs a client command, such as `doctor`, against this node."""
        return processes.run(KVINDEX, *words, "--server", self.address, **options)

    def metric(self, series):
        return web.metric(self.address, f"kvindex_{series}")

    def workers(self):
        return self.call("/v1/workers")["workers"]

    def match(self, model, tokens, *, skip_hits=False, **prompt):
        """Returns a row for each rank of each worker, the longest match first."""
        query = {
            "prompt": {"model": model, "token_ids": tokens, **prompt},
            "skip_hits": skip_hits,
            "top_k": 0,
        }
        return self.call("/v1/match", query)["workers"]

    def add_worker(
        self, worker_id, model, cached, block_size=16, medium="GPU", **fields
    ):
        """Registers a worker that has cached these tokens."""
        self.call("/v1/workers", {"worker_id": worker_id, "model": model, **fields})
        hashes = list(range(1, len(cached) // block_size + 1))
        event = {
            "type": "stored",
            "block_hashes": hashes,
            "token_ids": cached,
            "block_size": block_size,
        }
        batch = {
            "worker_id": worker_id,
            "generation": 1,
            "seq": 0,
            "events": [event | {"medium": medium}],
        }
        self.call("/v1/publish", batch)


def start_cluster(*flags, **options):
    """Returns three ready nodes of one cluster. The arguments are those of `Node`."""
    peers = [f"127.0.0.1:{next(ports)}" for _ in range(3)]
    nodes = []
    for peer in peers:
        membership = ["--cluster-listen", peer, "--cluster-peers", ",".join(peers)]
        data = processes.folder() / f"data-{peer.split(':')[1]}"
        nodes.append(
            Node(*membership, "--data-dir", data, *flags, wait=False, **options)
        )
    for node in nodes:
        node.wait_until_ready()
    return nodes
