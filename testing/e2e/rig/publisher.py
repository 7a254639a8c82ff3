"""Publishes KV events in vLLM's format, for tests and benchmarks that need many streams or a steady load."""

import time

import msgpack
import zmq

from rig.processes import ports

BLOCK_SIZE = 16
BLOCKS_PER_BATCH = 8
END_OF_REPLAY = b"\xff" * 8


def prompt(engine, seq):
    """Returns the tokens that a batch stores. No other batch has their first block."""
    return [engine, seq, *range(BLOCK_SIZE * BLOCKS_PER_BATCH - 2)]


class Publisher:
    """The event and replay sockets of some engines. Use it from one thread at a time."""

    def __init__(self, engines):
        self.engines = engines
        self._context = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, 2 * engines + 8)
        self._events = [self._bind(zmq.PUB) for _ in range(engines)]
        self._replays = [self._bind(zmq.ROUTER) for _ in range(engines)]
        self._poller = zmq.Poller()
        for socket in self._replays:
            self._poller.register(socket, zmq.POLLIN)
        self._payloads = {socket: [] for socket in self._replays}
        self.batches = 0

    def _bind(self, kind):
        socket = self._context.socket(kind)
        socket.sndhwm = 0
        socket.bind(f"tcp://127.0.0.1:{next(ports)}")
        return socket

    def endpoint(self, engine):
        return self._events[engine].last_endpoint.decode()

    def register(self, node, model, addresses=None, **fields):
        """Registers the engines as `engine-0`, `engine-1` and so on, with these further fields. Returns the ids."""
        ids = [f"engine-{number}" for number in range(self.engines)]
        for engine, worker_id in enumerate(ids):
            stream = {
                "endpoint": self.endpoint(engine),
                "replay_endpoint": self._replays[engine].last_endpoint.decode(),
            }
            worker = {"worker_id": worker_id, "model": model, "streams": [stream]}
            if addresses:
                worker["address"] = addresses[engine]
            node.change("/v1/workers", worker | fields)
        return ids

    def publish(self):
        """Sends one batch. The engines take turns."""
        seq, engine = divmod(self.batches, self.engines)
        hashes = [
            1 + self.batches * BLOCKS_PER_BATCH + block
            for block in range(BLOCKS_PER_BATCH)
        ]
        event = [
            "BlockStored",
            hashes,
            None,
            prompt(engine, seq),
            BLOCK_SIZE,
            None,
            "GPU",
        ]
        self.send(engine, event)

    def send(self, engine, event):
        """Sends an engine's next batch, with this event."""
        self.send_payload(engine, msgpack.packb([time.time(), [event]]))

    def send_payload(self, engine, payload):
        payloads = self._payloads[self._replays[engine]]
        seq = len(payloads)
        payloads.append(payload)
        self._events[engine].send_multipart([b"", seq.to_bytes(8), payload])
        self.batches += 1

    def answer_replays(self):
        """Answers the replay requests that are waiting."""
        for socket, _ in self._poller.poll(0):
            caller, _, start = socket.recv_multipart()
            first = int.from_bytes(start)
            for seq, payload in enumerate(self._payloads[socket][first:], first):
                socket.send_multipart([caller, b"", seq.to_bytes(8), payload])
            socket.send_multipart([caller, b"", END_OF_REPLAY, b""])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._context.destroy(linger=0)
