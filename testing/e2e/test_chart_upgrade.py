"""Upgrades from the released chart, and the generated Secrets, on real Kubernetes.

The tests share one cluster. Each has the guide's namespace to itself.

Checks with Helm and a build of the released commit:
- A rolling upgrade, a rollback, and the switch to TLS between the nodes lose no block and fail no request.
- A release without a selector is not upgraded until it gets one.
- A pod without a token gets no match, and cannot join.
- The generated Secrets last.
- The plain manifests work, and so does an own account for the Job.
"""

import contextlib
import json
import os
import secrets
from collections import Counter

import pytest
import yaml

from rig import ROOT, builds, chart, pages, processes, release, tools, web
from rig.background import repeating
from rig.chart import CHART, HELM, NAMESPACE
from rig.kubernetes import PATIENCE, Kubernetes, has_condition
from rig.processes import until

pytestmark = pytest.mark.needs(
    tools.KUBERNETES, tools.SHELL, tools.RELEASED, *release.TOOLS
)

GUIDE = pages.section("docs/operate/kubernetes.md", "TLS and tokens")
TIMEOUT = f"--timeout={PATIENCE}s"
NODES = "app.kubernetes.io/name=kvindex"
ROUTERS = "app.kubernetes.io/name=kvindex-router"
JOB = "app.kubernetes.io/name=kvindex-secrets"
SECRETS = ["kvindex-admin-token", "kvindex-client-token", "kvindex-peer-certificate"]
RELEASED_IMAGE = "kvindex:released"
SMALL = {"requests": {"cpu": "50m", "memory": "128Mi"}}
VALUES = {
    "image": {"repository": "kvindex"},
    "resources": SMALL,
    "router": {"enabled": True, "replicaCount": 2, "resources": SMALL},
}
SELECTOR = "--set=config.discovery.pod_selector=app=vllm-llama"
WITHOUT_PEER_TLS = "--set=tls.peer.enabled=false"
# The test pushes the blocks of this prompt, so no engine could replay them.
PROMPT = list(range(64))


def guide_block(language, text):
    """Returns the guide's only code block that contains a text."""
    (block,) = (it for it in pages.code_blocks(GUIDE, language) if text in it)
    return block


class Site:
    """A cluster with the images of both versions."""

    def __init__(self, release_files):
        self.kubernetes = kubernetes = Kubernetes()
        kubernetes.add_node()
        # A volume serves only one claim in its life.
        kubernetes.add_volumes(15)
        (archive,) = release_files.glob(f"kvindex-*-image-{release.ARCH}.tar")
        kubernetes.import_image(archive)
        self.version = archive.name.removeprefix("kvindex-").partition("-image-")[0]
        self.image = f"kvindex:{self.version}"
        binary = {"usr/local/bin/kvindex": builds.released()}
        kubernetes.add_image(RELEASED_IMAGE, binary, ["kvindex"])

    def kubectl(self, *arguments, **options):
        return self.kubernetes.kubectl("--namespace", NAMESPACE, *arguments, **options)

    def helm(self, *arguments, **options):
        command = HELM, "--namespace", NAMESPACE, *arguments
        return self.kubernetes.run_client(*command, **options)

    def shell(self, script):
        """Runs commands of the guide, and returns their output."""
        programs = (it / "bin" for it in (tools.SHELL, tools.HELM, tools.KUBERNETES))
        path = ":".join([*map(str, programs), os.environ["PATH"]])
        command = "bash", "-e", "-c", script
        return self.kubernetes.run_client(*command, env={"PATH": path}, cwd=ROOT)

    def upgrade_by_the_guide(self, value):
        """Returns the notes."""
        commands = guide_block("sh", value).rstrip()
        return self.shell(f"{commands} --set image.tag={self.version}")

    def refused_upgrade(self, *flags):
        """Returns Helm's error, after checking that the upgrade has changed nothing."""
        before = self.helm("get", "manifest", "kvindex"), self.pod_ids()
        with pytest.raises(AssertionError, match="UPGRADE FAILED") as failure:
            self.helm("upgrade", "kvindex", CHART, *flags)
        assert (self.helm("get", "manifest", "kvindex"), self.pod_ids()) == before
        return str(failure.value).partition("UPGRADE FAILED")[2]

    def pods(self, selector):
        return self.kubernetes.pods(selector, NAMESPACE)

    def pod_ids(self):
        return {pod["metadata"]["uid"] for pod in self.pods(NODES) + self.pods(ROUTERS)}

    def node_addresses(self):
        return [f"{pod['status']['podIP']}:9590" for pod in self.pods(NODES)]

    def secrets(self):
        return {name: self.kubernetes.secret(name, NAMESPACE) for name in SECRETS}

    def in_node(self, *words):
        return self.kubectl("exec", "kvindex-0", "--", "kvindex", *words)

    def members(self):
        return len(json.loads(self.in_node("cluster", "status", "-o", "json"))["nodes"])

    def wait_for_images(self, selector, images):
        """Waits until the selected pods, in the order of their names, are ready and have these images."""

        def ready_image(pod):
            is_leaving = "deletionTimestamp" in pod["metadata"]
            is_ready = has_condition(pod, "Ready") and not is_leaving
            return is_ready and pod["spec"]["containers"][0]["image"]

        until(
            f"{selector} runs {images}",
            lambda: list(map(ready_image, self.pods(selector))) == images,
            PATIENCE,
        )

    def wait_for_version(self, image):
        self.wait_for_images(NODES, [image] * 3)
        self.wait_for_images(ROUTERS, [image] * 2)

    def install_released_chart(self, *flags):
        """Installs an engine, three nodes and two routers, and pushes the blocks of `PROMPT`."""
        engines = (ROOT / "testing/e2e/manifests/engines.yaml").read_text()
        self.kubectl("apply", "-f-", input=engines.replace("IMAGE", self.image))
        self.helm(
            *("install", "kvindex", builds.released_source() / "deploy/helm/kvindex"),
            *("--values=-", "--set=image.tag=released", *flags),
            input=json.dumps(VALUES),
        )
        self.wait_for_version(RELEASED_IMAGE)
        self.in_node("register", "archive", "--model", "archived")
        stored = {
            "type": "stored",
            "block_hashes": [1, 2, 3, 4],
            "token_ids": PROMPT,
            "block_size": 16,
            "medium": "GPU",
        }
        batch = {"worker_id": "archive", "generation": 1, "seq": 0, "events": [stored]}
        token = self.kubernetes.secret("kvindex-admin-token", NAMESPACE)["token"]
        admin = {"authorization": f"Bearer {token.strip()}"}
        web.call(self.node_addresses()[0], "/v1/publish", batch, headers=admin)
        self.wait_for_blocks(self.client_headers())

    def wait_for_blocks(self, headers):
        query = {"prompt": {"model": "archived", "token_ids": PROMPT}}

        def has_blocks(node):
            answer = json.loads(web.call(node, "/v1/match", query, headers=headers))
            return [row["matched_tokens"] for row in answer["workers"]] == [len(PROMPT)]

        for node in self.node_addresses():
            until(f"{node} has the blocks", lambda node=node: has_blocks(node))

    def client_headers(self):
        return chart.client_headers(self.kubernetes, NAMESPACE)

    def ask_a_router(self):
        """Sends a new prompt to one of the Service's endpoints, and returns the status."""
        hosts = self.kubernetes.ready_addresses("kvindex-router", NAMESPACE)
        request = {
            "model": "simulated",
            "prompt": secrets.token_hex(1500),
            "max_tokens": 4,
        }
        router = f"{secrets.choice(hosts)}:8080"
        with web.send(router, "/v1/completions", request) as response:
            response.read()
        return response.status

    @contextlib.contextmanager
    def requests_flowing(self):
        """Sends requests from before the block until after it. None may fail."""
        statuses = []

        def wait_for_responses():
            wanted = len(statuses) + 10
            until("requests are answered", lambda: len(statuses) >= wanted)

        def send():
            statuses.append(self.ask_a_router())

        with repeating(send, pause=0.2, threads=2):
            wait_for_responses()
            yield statuses
            wait_for_responses()
        assert set(statuses) == {200}, Counter(statuses)

    def wait_until_routers_use_the_index(self):
        series = 'kvindex_api_calls_total{method="schedule",transport="grpc",code="ok"}'

        def scheduled():
            # Scrapes need no token.
            hosts = (pod["status"]["podIP"] for pod in self.pods(NODES))
            return sum(web.metric(f"{host}:9592", series) for host in hosts)

        before = scheduled()
        until(
            "the nodes schedule the routers' requests",
            lambda: self.ask_a_router() == 200 and scheduled() > before + 5,
        )

    def start_pod(self, name, arguments, spec=None):
        """Starts a pod of another application, which runs a command of kvindex. `spec` has its volumes."""
        spec = spec or {"containers": [{"name": "client"}]}
        address = {"fieldRef": {"fieldPath": "status.podIP"}}
        spec["containers"][0] |= {
            "image": self.image,
            "args": arguments,
            "env": [{"name": "POD_IP", "valueFrom": address}],
        }
        spec |= {"restartPolicy": "Never", "enableServiceLinks": False}
        metadata = {"name": name, "namespace": NAMESPACE, "labels": {"app": name}}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
        self.kubernetes.apply(pod)

    def outcome(self, selector):
        """Returns the phase and the log of the first of these pods that ends."""

        def ended():
            ends = "Succeeded", "Failed"
            return [it for it in self.pods(selector) if it["status"]["phase"] in ends]

        pod, *_ = until(f"a pod with {selector} ends", ended, PATIENCE)
        return pod["status"]["phase"], self.kubectl("logs", pod["metadata"]["name"])

    def start_uninvited_node(self):
        flags = [
            "--cluster-listen=0.0.0.0:9591",
            "--cluster-advertise=$(POD_IP):9591",
            "--cluster-peers=dns:kvindex-peers:9591",
            "--cluster-allow-plaintext=true",
        ]
        self.start_pod("uninvited", ["serve", *flags])
        self.wait_for_images("app=uninvited", [self.image])


@pytest.fixture(scope="module")
def cluster_with_images(module_scope, release_files):
    with processes.within(module_scope):
        return Site(release_files)


@pytest.fixture
def site(cluster_with_images, folder):
    site = cluster_with_images
    site.kubernetes.add_namespace(NAMESPACE)
    yield site
    (folder / "objects.txt").write_text(site.kubectl("get", "events,pods"))
    site.kubectl("delete", "statefulsets,deployments,jobs", "--all")
    site.kubectl("delete", "pods", "--all", "--now")
    site.kubectl("delete", "namespace", NAMESPACE, TIMEOUT)


def assert_names_both_ways(message):
    assert "tls.peer.enabled=false" in message and "scale" in message, message


def assert_only_a_pod_with_the_token_gets_a_match(site):
    query = ["match", "--server=kvindex:9590", "--model=archived", "--output=json"]
    query += ["--timeout=60s", f"--tokens={','.join(map(str, PROMPT))}"]
    site.start_pod("without-token", query)
    mounted = yaml.safe_load(guide_block("yaml", "volumeMounts"))["spec"]
    site.start_pod("with-token", [*query, "--token-file=/etc/kvindex/token"], mounted)

    phase, log = site.outcome("app=without-token")
    assert phase == "Failed" and "requires a token" in log, log
    phase, log = site.outcome("app=with-token")
    assert phase == "Succeeded", log
    assert json.loads(log)["workers"][0]["matched_tokens"] == len(PROMPT)


def test_rolling_upgrade_with_a_rollback_after_the_first_node(site, record):
    def replace_nodes_from(ordinal):
        strategy = {"rollingUpdate": {"partition": ordinal}}
        patch = json.dumps({"spec": {"updateStrategy": strategy}})
        site.kubectl("patch", "statefulset/kvindex", "--patch", patch)

    def upgrade():
        flags = "--reset-then-reuse-values", f"--set=image.tag={site.version}"
        site.helm("upgrade", "kvindex", CHART, *flags, SELECTOR)

    # The released chart needs no selector.
    site.install_released_chart()
    generated = site.secrets()
    token = site.client_headers()
    with site.requests_flowing() as statuses:
        for flag in "--reuse-values", "--reset-then-reuse-values":
            refusal = site.refused_upgrade(flag)
            assert "config.discovery.pod_selector is required" in refusal

        replace_nodes_from(2)
        upgrade()
        site.wait_for_images(NODES, [RELEASED_IMAGE, RELEASED_IMAGE, site.image])
        site.wait_for_blocks(token)

        # A node of the old version must be able to restart with the new ConfigMap.
        site.kubectl("delete", "pod/kvindex-0")
        site.wait_for_images(NODES, [RELEASED_IMAGE, RELEASED_IMAGE, site.image])

        site.helm("rollback", "kvindex")
        site.wait_for_version(RELEASED_IMAGE)
        site.wait_for_blocks(token)

        replace_nodes_from(0)
        upgrade()
        site.wait_for_version(site.image)
    record(f"{len(statuses)} requests succeeded")
    assert site.secrets() == generated
    site.wait_for_blocks(token)
    site.wait_until_routers_use_the_index()
    assert_only_a_pod_with_the_token_gets_a_match(site)


def test_upgrade_that_stays_without_tls_leaves_the_cluster_open(site):
    site.install_released_chart(SELECTOR, WITHOUT_PEER_TLS)
    with site.requests_flowing():
        notes = site.upgrade_by_the_guide("tls.peer.enabled=false")
        site.wait_for_version(site.image)
    site.wait_for_blocks(site.client_headers())

    # The warning is true, and so the same pod's failure in the next test is due to TLS.
    assert "WARNING: tls.peer.enabled is false" in notes
    site.start_uninvited_node()
    until("the pod has joined", lambda: site.members() == 4)


def test_upgrade_that_stops_all_nodes_closes_the_cluster(site, record):
    site.install_released_chart(SELECTOR, WITHOUT_PEER_TLS)
    assert_names_both_ways(
        site.refused_upgrade("--reuse-values", "--set=tls.peer.enabled=true")
    )
    until("the installation's Job is gone", lambda: not site.pods(JOB), PATIENCE)

    # A GitOps tool renders the chart without seeing the cluster, and runs its hooks first.
    job = chart.template(
        "--show-only=templates/secrets.yaml", "--set=image.repository=kvindex", SELECTOR
    ).stdout
    site.kubectl("apply", "-f-", input=job)
    phase, log = site.outcome(JOB)
    assert phase == "Failed"
    assert_names_both_ways(log)
    site.kubectl("delete", "-f-", input=job)

    with site.requests_flowing() as statuses:
        notes = site.upgrade_by_the_guide("tls.peer.enabled=true")
        site.wait_for_version(site.image)
    record(f"{len(statuses)} requests succeeded")
    site.wait_for_blocks(site.client_headers())
    site.wait_until_routers_use_the_index()
    assert "WARNING" not in notes
    (print_token,) = (line for line in notes.splitlines() if "get secret" in line)
    assert print_token.strip() in GUIDE
    token = site.shell(print_token).strip()
    assert site.client_headers() == {"authorization": f"Bearer {token}"}

    assert_only_a_pod_with_the_token_gets_a_match(site)
    site.start_uninvited_node()
    until(
        "the pod has tried to join",
        lambda: "not a member of a cluster yet" in site.kubectl("logs", "uninvited"),
    )
    assert site.members() == 3
    site.kubectl("delete", "pod/uninvited", "--now")

    site.in_node("register", "second", "--model", "other")
    assert "second" in site.in_node("workers")
    for value in "tls.peer.enabled=false", "tls.peer.secretName=own":
        assert "scale" in site.refused_upgrade("--reuse-values", "--set", value)

    generated = site.secrets()
    site.helm("upgrade", "kvindex", CHART, "--reuse-values")
    site.helm("rollback", "kvindex")
    assert site.secrets() == generated
    site.helm("uninstall", "kvindex")
    until("all pods are gone", lambda: not site.pod_ids(), PATIENCE)
    site.helm(
        "install", "kvindex", CHART, "--values=-", SELECTOR, input=json.dumps(VALUES)
    )
    site.wait_for_version(site.image)
    assert site.secrets() == generated
    site.wait_for_blocks(site.client_headers())


def test_plain_manifests_apply_repeatedly_at_the_restricted_level(site):
    site.kubectl(
        "label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted"
    )
    text = (ROOT / "deploy/manifests/kvindex.yaml").read_text()
    # The default requests do not fit on one small machine.
    text = text.replace('cpu: "1"', "cpu: 50m").replace("memory: 4Gi", "memory: 1Gi")
    text = text.replace('pod_selector = ""', 'pod_selector = "app=vllm-llama"')
    manifests = text.replace("registry.example/", "")
    for _ in range(2):
        site.kubectl("apply", "-f-", input=manifests)
    site.wait_for_images(NODES, [site.image] * 3)
    assert site.members() == 3
    generated = site.secrets()

    until("the Job is deleted", lambda: not site.kubectl("get", "jobs"), PATIENCE)
    other_name = text.replace("registry.example/", "docker.io/library/")
    site.kubectl("apply", "-f-", input=other_name)
    assert site.outcome(JOB)[0] == "Succeeded"
    assert site.secrets() == generated


def test_job_needs_only_the_documented_rights_and_replaces_a_deleted_token(site):
    site.kubectl("apply", "-f-", input=guide_block("yaml", "kind: Role"))
    site.kubectl("create", "serviceaccount", "own")
    binding = "--role=kvindex-secrets", f"--serviceaccount={NAMESPACE}:own"
    site.kubectl("create", "rolebinding", "own", *binding)
    values = {
        "image": {"repository": "kvindex"},
        "resources": SMALL,
        "rbac": {"create": False},
        "secretsJob": {"serviceAccountName": "own"},
        "config": {"discovery": {"source": "off"}},
    }
    site.helm("install", "kvindex", CHART, "--values=-", input=json.dumps(values))
    site.wait_for_images(NODES, [site.image] * 3)
    old_token = site.client_headers()

    site.kubectl("delete", "secret", "kvindex-client-token")
    site.helm("upgrade", "kvindex", CHART, "--reuse-values")
    # A changed pod gets its files at once, instead of within a minute.
    site.kubectl("annotate", "pods", "--selector", NODES, "reloaded=yes")
    new_token = site.client_headers()
    for node in site.node_addresses():
        until(
            f"{node} accepts the new token",
            lambda node=node: web.call(node, "/v1/workers", headers=new_token),
            PATIENCE,
        )
        assert web.send(node, "/v1/workers", headers=old_token).status == 401
    site.in_node("workers")
