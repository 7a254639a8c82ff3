"""Three nodes with the configuration that the chart renders for TLS on every port, client certificates and tokens.

OpenSSL makes the certificates.
"""

import http.client
import json
import re
import socket
import ssl

import pytest

from rig import KVINDEX, ROOT, chart, processes, tools
from rig.certificates import issue
from rig.node import Node
from rig.processes import ports, until
from rig.prometheus import Prometheus

pytestmark = pytest.mark.needs(tools.HELM)

PUBLIC_HOST = f"kvindex.{chart.NAMESPACE}.svc"
PEERS_HOST = f"kvindex-peers.{chart.NAMESPACE}.svc"


class TlsCluster:
    """The nodes, and the files that Kubernetes would mount. The ports are those of the first node."""

    def __init__(self, folder):
        self.secrets = folder / "tls"
        self.token = folder / "token"
        issue(self.secrets / "public", PUBLIC_HOST, f"*.{PEERS_HOST}")
        issue(self.secrets / "peer", PEERS_HOST, f"*.{PEERS_HOST}")
        issue(self.secrets / "clients", "router")
        flags = "--name admin --rights read,publish,admin,metrics --tenants * --output json".split()
        made = json.loads(processes.run(KVINDEX, "token", "new", *flags).stdout)
        self.token.write_text(made["token"])
        (folder / "access").mkdir()
        (folder / "access/access.toml").write_text(made["entry"])

        config = re.sub(
            r"\[discovery\]\n(\w.*\n)*", "", chart.node_config("tls")
        ).replace("/etc/kvindex", str(folder))
        peers = [next(ports) for _ in range(3)]
        metrics = [next(ports) for _ in range(3)]
        nodes = []
        for peer, metrics_port in zip(peers, metrics, strict=True):
            flags = ["--cluster-peers", ",".join(f"127.0.0.1:{port}" for port in peers)]
            flags += [
                "--cluster-listen",
                f"127.0.0.1:{peer}",
                "--metrics-listen",
                f"127.0.0.1:{metrics_port}",
            ]
            nodes.append(
                Node(
                    *flags,
                    "--data-dir",
                    folder / f"data-{peer}",
                    config=config,
                    wait=False,
                )
            )
        for node, port in zip(nodes, metrics, strict=True):
            until(
                "the node is ready",
                lambda port=port: self.probe(port, "/readyz")[0] == 200,
                process=node.process,
            )
        self.address = nodes[0].address
        self.node = nodes[0]
        self.peer_port = peers[0]
        self.metrics_port = metrics[0]

    def connect(self, port, host=PUBLIC_HOST, trusted="public", own=None):
        """Opens a connection that trusts the authority of one secret, and shows the certificate of another."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.secrets / trusted / "ca.crt")
        if own:
            context.load_cert_chain(
                self.secrets / own / "tls.crt", self.secrets / own / "tls.key"
            )
        return context.wrap_socket(
            socket.create_connection(("127.0.0.1", port), 60), server_hostname=host
        )

    def probe(self, port, path, headers=None):
        """Returns the status and the text of a response."""
        connection = http.client.HTTPConnection(PUBLIC_HOST)
        with self.connect(port) as connection.sock:
            connection.request("GET", path, headers=headers or {})
            response = connection.getresponse()
            return response.status, response.read().decode()

    def command(self, *words, has_token=True, has_certificate=True):
        flags = ["--server", f"https://{self.address}", "--server-name", PUBLIC_HOST]
        flags += ["--ca", self.secrets / "public/ca.crt"]
        if has_token:
            flags += ["--token-file", self.token]
        if has_certificate:
            flags += ["--client-cert", self.secrets / "clients/tls.crt"]
            flags += ["--client-key", self.secrets / "clients/tls.key"]
        return processes.run(KVINDEX, *words, *flags, check=False)


@pytest.fixture(scope="module")
def tls(module_scope):
    return TlsCluster(module_scope.folder)


@pytest.mark.needs(tools.PROMETHEUS)
def test_prometheus_scrapes_with_the_settings_of_the_service_monitor(tls):
    monitor = chart.objects(chart.rendered("tls"))["ServiceMonitor", "kvindex"]
    (endpoint,) = monitor["spec"]["endpoints"]
    secret = endpoint["authorization"]["credentials"]
    created = f"create secret generic {secret['name']} --from-file={secret['key']}="
    assert created in (ROOT / "docs/operate/kubernetes.md").read_text()
    ca = tls.secrets / "public" / endpoint["tlsConfig"]["ca"]["secret"]["key"]
    prometheus = Prometheus(
        {"kvindex": [f"127.0.0.1:{tls.metrics_port}"]},
        scheme=endpoint["scheme"],
        tls_config={
            "server_name": endpoint["tlsConfig"]["serverName"],
            "ca_file": str(ca),
        },
        authorization={"credentials_file": str(tls.token)},
    )
    until(
        "the node is scraped",
        lambda: prometheus.query("kvindex_tls_certificate_expiry_seconds"),
    )


def test_first_commands_of_the_runbook_work(tls):
    runbook = (ROOT / "docs/operate/runbook.md").read_text().replace("\\\n", "")
    remote = re.search(r"^kvindex (doctor --server .*)", runbook, re.M)[1]
    own = {
        "https://127.0.0.1:9590": f"https://{tls.address}",
        "ca.crt": tls.secrets / "public/ca.crt",
        "admin.token": tls.token,
        "client.crt": tls.secrets / "clients/tls.crt",
        "client.key": tls.secrets / "clients/tls.key",
    }
    words = [own.get(word, word) for word in remote.split()]
    until(
        "doctor sees the cluster",
        lambda: (
            "all nodes respond"
            in processes.run(KVINDEX, *words, "--all", check=False).stdout
        ),
    )

    in_pod = re.search(r"exec kvindex-0 -- kvindex (doctor --offline)", runbook)[1]
    settings = tls.node.process.args[2:]
    processes.run(KVINDEX, *in_pod.split(), *settings)


def test_clients_need_tls_a_certificate_and_a_token(tls):
    assert tls.command("register", "w1", "--model", "m").returncode == 0
    assert "w1" in tls.command("workers").stdout
    assert tls.command("workers", has_token=False).returncode != 0
    assert tls.command("workers", has_certificate=False).returncode != 0
    plain = ["--server", f"http://{tls.address}", "--token-file", tls.token]
    assert processes.run(KVINDEX, "workers", *plain, check=False).returncode != 0


def test_peer_port_rejects_the_certificate_of_a_client(tls):
    def first_byte(secret):
        """A node that accepts the certificate sends its HTTP/2 settings."""
        with tls.connect(
            tls.peer_port, host=PEERS_HOST, trusted="peer", own=secret
        ) as connection:
            return connection.recv(1)

    assert first_byte("peer")
    with pytest.raises((ssl.SSLError, ConnectionError)):
        first_byte("clients")


def test_running_node_loads_a_renewed_certificate(tls):
    def serial_number():
        with tls.connect(tls.metrics_port) as connection:
            return connection.getpeercert()["serialNumber"]

    before = serial_number()
    issue(tls.secrets / "public", PUBLIC_HOST, f"*.{PEERS_HOST}")
    until("the node shows the new certificate", lambda: serial_number() != before)
