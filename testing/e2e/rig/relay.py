"""A TCP relay that a test can cut."""

import socket
import threading
from contextlib import suppress

from rig.processes import ports


class Relay:
    """Passes connections from its `address` to its `target`, unless it `is_cut`."""

    def __init__(self):
        self.is_cut = False
        self._target_port = next(ports)
        self._listener = socket.create_server(("127.0.0.1", next(ports)))
        self.target = f"127.0.0.1:{self._target_port}"
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        while True:
            client, _ = self._listener.accept()
            try:
                server = socket.create_connection(("127.0.0.1", self._target_port))
            except OSError:
                client.close()
                continue
            for ends in (client, server), (server, client):
                threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source, sink):
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (data := source.recv(65536)) and not self.is_cut:
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
        source.close()
