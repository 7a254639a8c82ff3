"""Every certificate, key, CA and token on disk can be replaced while node, router and picker run."""

import http.client
import http.server
import json
import re
import secrets
import shutil
import ssl
import threading

import pytest

from rig import KVINDEX, certificates, processes
from rig.gateway import Picker, Router
from rig.node import Node
from rig.processes import ports, until

NAME = "localhost"
# Matches a flag that names a file with credentials, in the output of `--help`.
CREDENTIAL_FLAG = r"^ +(--[\w-]*(?:ca|cert|key|key-file|token-file|access-file)) <"


class Secret:
    """One folder with all credentials. A renewal keeps nothing, not even the CA."""

    def __init__(self, folder):
        self.folder = folder
        self.renew()

    def renew(self):
        shutil.rmtree(self.folder, ignore_errors=True)
        certificates.issue(self.folder, NAME)
        flags = "--name all --rights read,schedule,admin --tenants * --output json"
        made = json.loads(processes.run(KVINDEX, "token", "new", *flags.split()).stdout)
        (self.folder / "token").write_text(made["token"])
        (self.folder / "access.toml").write_text(made["entry"])
        self.engine_key = secrets.token_hex()
        (self.folder / "engine.key").write_text(self.engine_key)
        self.serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.calling = ssl.create_default_context(cafile=self.folder / "ca.crt")
        for context in self.serving, self.calling:
            context.load_cert_chain(self.folder / "tls.crt", self.folder / "tls.key")

    def flags(self, files):
        return [word for flag in files for word in (flag, self.folder / files[flag])]

    def connect(self, address):
        """Returns a connection whose server has shown a certificate of the current CA."""
        port = int(address.split(":")[1])
        connection = http.client.HTTPSConnection(NAME, port, context=self.calling)
        connection.connect()
        return connection

    def status(self, address, path, body=None):
        connection = self.connect(address)
        headers = {"content-type": "application/json"}
        method = "POST" if body else "GET"
        connection.request(method, path, body and json.dumps(body), headers)
        with connection.getresponse() as response:
            return response.status


SERVING = {
    "--tls-cert": "tls.crt",
    "--tls-key": "tls.key",
    "--engine-key-file": "engine.key",
}
CALLING = {
    "--ca": "ca.crt",
    "--client-cert": "tls.crt",
    "--client-key": "tls.key",
    "--token-file": "token",
}
NODE_FILES = SERVING | {
    "--tls-client-ca": "ca.crt",
    "--tls-peer-cert": "tls.crt",
    "--tls-peer-key": "tls.key",
    "--tls-peer-ca": "ca.crt",
    "--access-file": "access.toml",
}
GATEWAY_FILES = SERVING | CALLING | {"--engine-ca": "ca.crt"}


class FailingEngine(http.server.ThreadingHTTPServer):
    """Fails every request, so that gateways probe it. Records each method with its API key."""

    def __init__(self, secret):
        self.secret = secret
        self.calls = set()
        super().__init__(("127.0.0.1", next(ports)), FailingHandler)
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request, client_address):
        with self.secret.serving.wrap_socket(request, server_side=True) as connection:
            super().finish_request(connection, client_address)

    def handle_error(self, request, client_address):
        """Handshakes fail during a renewal."""

    def has_current_key_in(self, method):
        return (method, f"Bearer {self.secret.engine_key}") in self.calls


class FailingHandler(http.server.BaseHTTPRequestHandler):
    def answer(self):
        self.rfile.read(int(self.headers["content-length"] or 0))
        self.server.calls.add((self.command, self.headers["authorization"]))
        self.send_response(500 if self.command == "POST" else 404)
        # Engines state the length. Without it, the end of TLS would break the body.
        self.send_header("content-length", "0")
        self.end_headers()

    do_GET = do_POST = answer

    def log_message(self, *_):
        pass


@pytest.mark.parametrize(
    ("command", "files"),
    [("serve", NODE_FILES), ("picker serve", GATEWAY_FILES), ("router", GATEWAY_FILES)],
)
def test_the_next_test_renews_every_file(command, files):
    text = processes.run(KVINDEX, *command.split(), "--help").stdout
    assert set(re.findall(CREDENTIAL_FLAG, text, re.M)) <= set(files)


def test_renewed_files_take_effect_without_a_restart(folder):
    secret = Secret(folder / "secret")
    peers = [f"127.0.0.1:{next(ports)}" for _ in range(3)]
    nodes = [
        Node(
            *("--cluster-listen", peer, "--cluster-peers", ",".join(peers)),
            *("--data-dir", folder / f"data-{number}", "--tls-peer-name", NAME),
            *secret.flags(NODE_FILES),
            wait=False,
        )
        for number, peer in enumerate(peers)
    ]
    restarted, kept, _ = nodes
    names = "--server-name", NAME, "--engine-server-name", NAME
    router = Router(restarted, *secret.flags(GATEWAY_FILES), *names)
    picker = Picker(restarted, *secret.flags(GATEWAY_FILES), *names)
    engines = []

    def add_engine_and_check_all_links():
        engine = FailingEngine(secret)
        engines.append(engine)
        model = f"model-{len(engines)}"

        def registers():
            worker = model, "--model", model, "--address", f"https://{engine.address}"
            flags = *secret.flags(CALLING), "--server-name", NAME
            return not kept.command("register", *worker, *flags, check=False).returncode

        until("a node accepts the worker", registers)
        until("a node asks the engine", lambda: engine.has_current_key_in("GET"))
        # The worker has passed the links between the nodes, and those to the gateways.
        for gateway in router, picker:
            gateway.wait("indexed_endpoints", len(engines))
        until(
            "the picker has the certificate",
            lambda: secret.connect(f"127.0.0.1:{picker.port}"),
        )

        def probes_the_engine():
            body = {"model": model, "prompt": "a"}
            secret.status(router.address, "/v1/completions", body)
            return engine.has_current_key_in("POST")

        until("the router probes the engine", probes_the_engine)

    add_engine_and_check_all_links()
    secret.renew()
    # Open connections would hide old credentials.
    processes.kill(restarted.process)
    restarted.start(wait=False)
    add_engine_and_check_all_links()
    for engine in engines:
        engine.shutdown()
