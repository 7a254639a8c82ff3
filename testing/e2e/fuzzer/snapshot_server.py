"""Serves an engine's recorded snapshots and its cursor on loopback, in the protocol of SGLang 1.0.2."""

import threading

import msgpack
import zmq

POLL_MS = 100
FORMAT = 1
OK = 0
BUSY = 2


class SnapshotServer:
    """Answers requests until it is closed. It is busy unless it has a snapshot at its cursor."""

    def __init__(self, publisher_id: bytes) -> None:
        self._publisher_id = publisher_id
        self._state: tuple[int, list[tuple[bytes, bytes]]] = -1, []
        self._socket = zmq.Context.instance().socket(zmq.ROUTER)
        self._socket.sndhwm = 0
        self._socket.bind("tcp://127.0.0.1:*")
        self.endpoint = self._socket.last_endpoint.decode()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def advance(self, cursor: int, snapshot: list[tuple[bytes, bytes]]) -> None:
        self._state = cursor, snapshot

    def _serve(self) -> None:
        while not self._closed.is_set():
            if self._socket.poll(POLL_MS):
                caller, _, request = self._socket.recv_multipart()
                for frames in self._replies(request):
                    self._socket.send_multipart([caller, b"", *frames])

    def _replies(self, request: bytes) -> list[tuple[bytes, ...]]:
        cursor, snapshot = self._state

        def header(status: int, total: int) -> bytes:
            fields = [FORMAT, status, cursor, 0, total, self._publisher_id, ""]
            return msgpack.packb(fields)

        if request == b"cursor":
            return [(header(OK, 0),)]
        return snapshot or [(header(BUSY, 1), msgpack.packb([0.0, [], 0]))]

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        self._socket.close(linger=0)
