"""Serves an engine's recorded HTTP responses on loopback, so that a node learns the engine's settings by itself."""

import contextlib
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# The time within which the server notices that it is closed.
POLL_SECONDS = 0.1


class EngineServer(ThreadingHTTPServer):
    """Answers GET requests for the paths of `routes` until it is closed. All other requests get the status 404."""

    def __init__(self, routes: dict[str, str], port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.routes = routes
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(
            target=self.serve_forever, args=[POLL_SECONDS], daemon=True
        ).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    server: EngineServer

    def handle(self) -> None:
        # A node hangs up when its worker changes or is removed.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        text = self.server.routes.get(self.path.partition("?")[0])
        if text is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        body = text.encode()
        self.send_response(HTTPStatus.OK)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.send_error(HTTPStatus.NOT_FOUND)

    def log_message(self, format: str, *args: object) -> None:
        pass
