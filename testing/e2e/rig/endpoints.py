"""Engines whose behaviour a test controls. Real engines are in engines.py."""

import hashlib
import http.server
import json
import socket
import socketserver
import threading
from itertools import count

from rig import KVINDEX, processes

hosts = (f"127.1.{i // 200}.{i % 200 + 1}" for i in count())


class Endpoint:
    """The address and the pod labels of an engine. Nothing listens there."""

    def __init__(self, host=None, port=8000, labels=None):
        self.host = host or next(hosts)
        self.port = port
        self.labels = labels or {}
        self.address = f"{self.host}:{port}"


class SimulatedEngine(Endpoint):
    """`kvindex demo engine`: a real block cache with real events, for the model `simulated`."""

    def __init__(self, node):
        super().__init__()
        flags = ["--id", self.host, "--listen", self.address, "--server", node.address]
        self.process = processes.start(
            f"engine-{self.host}", KVINDEX, "demo", "engine", *flags
        )
        processes.until(
            "the engine is registered",
            lambda: any(worker["address"] == self.address for worker in node.workers()),
            process=self.process,
        )


class EchoEngine(Endpoint):
    """Answers at once with a description of the request. Its tokenizer returns the bytes of the prompt.

    With the header `x-hold`, it waits for the event `release`, `before` or `during` its response. While `fault` is
    a status or `reset`, it fails each request after reading it, and adds its path to `failed_paths`.
    """

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.waiting = 0
        # Whether a scheduler counts `waiting` as load.
        self.shows_load = True
        self.other_metrics = ""
        # The answer to `/v1/models`, in place of the description.
        self.model_list = None
        self.tokenizer_hangs = False
        self.fault = None
        self.failed_paths = []
        self.release = threading.Event()
        self.server = EchoServer((self.host, self.port), EchoHandler)
        self.server.engine = self
        poll_seconds = 60
        threading.Thread(
            target=self.server.serve_forever, args=[poll_seconds], daemon=True
        ).start()

    def refuse_connections(self):
        """Open connections keep working."""
        self.server.socket.shutdown(socket.SHUT_RDWR)
        self.server.shutdown()

    def tokenize(self, request):
        if "input" in request:
            return json.dumps({"token_ids": list(request["input"].encode())})
        prompt = "".join(message["content"] for message in request.get("messages", []))
        return json.dumps({"tokens": list(prompt.encode())})


class EchoServer(http.server.ThreadingHTTPServer):
    request_queue_size = 128
    server_bind = socketserver.TCPServer.server_bind  # without a DNS lookup

    def handle_error(self, *_):
        """Clients leave on purpose."""


class EchoHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        engine = self.server.engine
        body = self.read_body()
        if self.path == "/metrics":
            page = f'{engine.other_metrics}vllm:num_requests_waiting{{engine="0"}} {engine.waiting}.0\n'
            # This engine does not count its requests. Without both gauges, its page corrects no reservations.
            if engine.waiting and engine.shows_load:
                page += 'vllm:num_requests_running{engine="0"} 0.0\n'
            self.reply(page)
        elif self.path == "/v1/models" and engine.model_list:
            self.reply(json.dumps(engine.model_list))
        elif self.path.endswith(("/tokenize", "/render")):
            if engine.tokenizer_hangs:
                engine.release.wait()
            self.reply(engine.tokenize(json.loads(body)))
        elif engine.fault:
            engine.failed_paths.append(self.path)
            if engine.fault == "reset":
                self.close_connection = True
            else:
                self.reply("the engine has failed", status=engine.fault)
        else:
            self.echo(engine, body)

    do_GET = do_POST

    def read_body(self):
        pieces = [self.rfile.read(int(self.headers.get("content-length", 0)))]
        while self.headers["transfer-encoding"]:
            size = int(self.rfile.readline(), 16)
            pieces.append(self.rfile.read(size + len("\r\n"))[:size])
            if size == 0:
                break
        return b"".join(pieces)

    def echo(self, engine, body):
        if self.headers["x-hold"] == "before":
            engine.release.wait()
        request = {
            "engine": engine.address,
            "headers": dict(self.headers),
            "body": hashlib.sha1(body).hexdigest(),
        }
        line = json.dumps(request) + "\n"
        if not self.headers["x-hold"]:
            return self.reply(line)
        self.wfile.write(
            f"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{len(line):x}\r\n{line}\r\n".encode()
        )
        engine.release.wait()
        for piece in [b"2\r\ndo\r\n", b"2\r\nne\r\n", b"0\r\n\r\n"]:
            self.wfile.write(piece)

    def reply(self, text, status=200):
        self.wfile.write(
            f"HTTP/1.1 {status} -\r\ncontent-length: {len(text)}\r\n\r\n{text}".encode()
        )
