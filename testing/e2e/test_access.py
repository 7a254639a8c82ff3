"""Who may call a node from its own machine: other users, and the visitors of a proxy.

Runs nginx, whose workers have another user, so the file needs root.
"""

import contextlib
import http.client
import json
import os
import re
import signal
import socket

import pytest

from rig import KVINDEX, ROOT, pages, processes, tools, web
from rig.endpoints import EchoEngine
from rig.node import Node
from rig.processes import ports, until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="other users need root")

GUIDE = ROOT / "docs/operate/publish-status-page.md"
NODE_USER = 4001
OTHER_USER = 4002
WORKER = {"worker_id": "visitor", "model": "m"}
# Runs a program in a user namespace that maps no user, so the kernel shows all users as the same one.
WITHOUT_USERS = "unshare", "--user"


def start_nginx(location="", relay_to=""):
    """Returns the address of an nginx that has this `location`, or that relays TCP."""
    port = next(ports)
    kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    temporary = " ".join(f"{kind}_temp_path {kind};" for kind in kinds)
    listen = f"listen 127.0.0.1:{port};"
    if relay_to:
        served = f"stream {{ server {{ {listen} proxy_pass {relay_to}; }} }}"
    else:
        served = f"http {{ access_log off; proxy_buffering off; {temporary} server {{ {listen} {location} }} }}"
    file = processes.folder() / f"nginx-{port}.conf"
    file.write_text(
        f"load_module {tools.NGINX / 'lib/nginx/modules/ngx_stream_module.so'};"
        f"daemon off; user nobody nogroup; pid {file}.pid; events {{}} {served}"
    )
    flags = "-p", processes.folder(), "-c", file, "-e", "stderr"
    nginx = processes.start(f"nginx-{port}", tools.NGINX / "bin/nginx", *flags)
    until("nginx listens", lambda: processes.listens(port), process=nginx)
    return f"127.0.0.1:{port}"


@contextlib.contextmanager
def as_user(user):
    """Makes `user` the owner of the sockets that are opened inside it."""
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)


def statuses(address, headers=None, prefix=""):
    """Returns the statuses of a query, of the two calls that give block hashes, and of a change."""
    calls = [
        ("/v1/workers", None),
        ("/v1/hot", None),
        ("/v1/watch", None),
        ("/v1/workers", WORKER),
    ]
    found = []
    for path, body in calls:
        with web.send(address, prefix + path, body, headers) as response:
            found.append(response.status)
    return found


EVERYTHING = [200, 200, 200, 200]
ONLY_QUERIES = [200, 403, 403, 403]
NOTHING = [403, 403, 403, 403]


def start_node(*command, listen="127.0.0.1", **options):
    """Starts a command that ends with the flag for the node's address. Returns the node's port."""
    port = next(ports)
    process = processes.start(f"node-{port}", *command, f"{listen}:{port}", **options)
    address = f"127.0.0.1:{port}"
    until("the node is ready", lambda: web.call(address, "/readyz"), process=process)
    return port


@pytest.mark.needs(tools.NGINX)
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("proxy_http_version 1.0;", NOTHING),
        ("proxy_http_version 1.1;", ONLY_QUERIES),
        ("proxy_http_version 1.1; proxy_set_header X-Real-IP $remote_addr;", NOTHING),
    ],
    ids=["http-1.0", "http-1.1", "forwarding-header"],
)
def test_visitor_of_a_proxy_is_no_admin(settings, expected, node):
    proxy = start_nginx(
        f"location / {{ proxy_pass http://{node.address}; {settings} }}"
    )
    assert statuses(proxy) == expected
    assert node.workers() == []
    for path in "/healthz", "/readyz", "/metrics":
        web.call(proxy, path)


@pytest.mark.needs(tools.NGINX)
def test_grpc_through_a_relay_of_another_user_only_queries(node):
    relay = start_nginx(relay_to=node.address)
    processes.run(KVINDEX, "workers", "--server", relay)
    register = "register", "visitor", "--model", "m"
    refused = processes.run(KVINDEX, *register, "--server", relay, check=False)
    assert refused.returncode != 0 and "sudo" in refused.stderr
    assert statuses(relay) == ONLY_QUERIES
    assert node.workers() == []
    node.command(*register)


@pytest.mark.needs(tools.NGINX)
def test_guides_proxy_serves_the_page_and_asks_for_a_token(folder):
    flags = "--name", "status-page", "--tenants", "*", "--rights", "read"
    printed = processes.run(KVINDEX, "token", "new", *flags).stdout
    (folder / "access.toml").write_text(printed[printed.index("[[tokens]]") :])
    token = {"authorization": "Bearer " + re.findall(r"^kvi_\S+", printed, re.M)[0]}
    (location,) = pages.code_blocks(GUIDE.read_text(), "nginx")

    node = Node("--access-file", folder / "access.toml")
    proxy = start_nginx(location.replace("127.0.0.1:9590", node.address))
    assert web.send(proxy, "/kvindex/").headers["location"] == "ui"
    assert "<html" in web.call(proxy, "/kvindex/ui")
    page = {"host": "status.example", "origin": "http://status.example"}
    assert statuses(proxy, page, "/kvindex") == [401, 401, 401, 401]
    assert statuses(proxy, page | token, "/kvindex") == [200, 200, 200, 403]

    proxy = start_nginx(location.replace("127.0.0.1:9590", Node().address))
    assert statuses(proxy, prefix="/kvindex") == NOTHING


@pytest.mark.parametrize(
    ("listen", "host"),
    [
        ("0.0.0.0", "127.0.0.1"),
        ("[::]", "127.0.0.2"),
        ("[::]", "[::1]"),
        ("[::]", "[::ffff:127.0.0.1]"),
    ],
)
def test_only_the_nodes_user_and_root_change_it(listen, host):
    # The node's user may not enter the binary's folder.
    with KVINDEX.open("rb") as binary:
        command = f"/proc/self/fd/{binary.fileno()}", "serve", "--listen"
        options = {"user": NODE_USER, "pass_fds": [binary.fileno()], "cwd": "/"}
        address = f"{host}:{start_node(*command, listen=listen, **options)}"
    assert statuses(address) == EVERYTHING
    with as_user(NODE_USER):
        assert statuses(address) == EVERYTHING
    with as_user(OTHER_USER):
        assert statuses(address) == ONLY_QUERIES


def test_closed_socket_does_not_count_as_roots(node):
    """The kernel shows uid 0 for a socket that its program has closed."""
    body = json.dumps(WORKER)
    head = (
        f"POST /v1/workers HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}"
    )
    request = f"{head}\r\ncontent-type: application/json\r\n\r\n{body}".encode()
    node.process.send_signal(signal.SIGSTOP)
    for _ in range(20):
        with as_user(OTHER_USER), socket.socket() as client:
            client.connect(("127.0.0.1", node.port))
            # With further bytes in its buffer, the node runs the call before it notices the close.
            client.sendall(request + b"GET")
    node.process.send_signal(signal.SIGCONT)
    refusals = 'api_refused_total{reason="denied"}'
    until("all calls are refused", lambda: node.metric(refusals) == 20)
    assert node.workers() == []


def test_user_is_checked_for_each_connection(node):
    """A trusted connection that stays open does not make the next one trusted."""
    trusted = http.client.HTTPConnection(node.address)
    for _ in range(2):
        trusted.request("GET", "/v1/hot")
        response = trusted.getresponse()
        assert response.status == 200, response.read()
        response.read()
        with as_user(OTHER_USER):
            assert statuses(node.address) == ONLY_QUERIES


@pytest.mark.needs(tools.NGINX)
@pytest.mark.parametrize("is_open", [False, True])
def test_peer_port_without_tls_refuses_other_users(is_open):
    peer = f"127.0.0.1:{next(ports)}"
    cluster = "--cluster-listen", peer, "--cluster-peers", peer, "--cluster-size", 1
    Node(*cluster, "--cluster-allow-plaintext", str(is_open).lower())
    proxy = start_nginx(
        f"location / {{ grpc_pass grpc://{peer}; add_header status $upstream_http_grpc_status; }}"
    )
    permission_denied = "7"
    status = web.send(proxy, "/any", b"").headers["status"]
    assert status and (status != permission_denied) == is_open


def test_embedded_node_has_the_same_rules_and_its_router_needs_no_user():
    engine = EchoEngine()
    engine.model_list = {"data": [{"id": "m"}]}
    for wrapper, own in ((), EVERYTHING), (WITHOUT_USERS, ONLY_QUERIES):
        router = f"127.0.0.1:{next(ports)}"
        flags = "--listen", router, "--node-listen"
        command = *wrapper, KVINDEX, "router", engine.address, *flags
        address = f"127.0.0.1:{start_node(*command)}"
        until("the router is ready", lambda it=router: web.call(it, "/readyz"))
        assert statuses(address) == own
        with as_user(OTHER_USER):
            assert statuses(address) == ONLY_QUERIES


def test_demo_runs_where_the_kernel_names_no_user():
    processes.run(*WITHOUT_USERS, KVINDEX, "demo")
