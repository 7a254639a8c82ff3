"""The guide "Use kvindex with llm-d", on a real Kubernetes cluster with llm-d's chart and the release's images.

The tests share one installation.

A rolling restart and upgrades of both charts fail no request.
"""

import contextlib
import json
import os
import secrets
import socket
from collections import Counter

import pytest
import yaml

from rig import ROOT, certificates, llm_d, pages, processes, release, tools, web
from rig.background import repeating
from rig.chart import NAMESPACE
from rig.engines import CHAT, MODEL, Vllm
from rig.kubernetes import PATIENCE, Kubernetes, has_condition
from rig.kubernetes_gateway import ServiceEnvoy
from rig.llm_d import KVINDEX_PRODUCER
from rig.processes import ports, until

pytestmark = pytest.mark.needs(
    *(tools.KUBERNETES, tools.ENVOY, tools.REDIS, tools.SHELL, *release.TOOLS),
    *(tools.VLLM, tools.MODEL_FILES, llm_d.PICKER),
)

GUIDE = "docs/use/llm-d.md"
RELEASE = "llama"
# containerd gives this prefix to an image without a registry.
REGISTRY = "docker.io/library"
PICKERS = f"llm-d-router-gateway={RELEASE}-epp"
NODES = "app.kubernetes.io/name=kvindex"
ENGINE_LABELS = {"app": "vllm"}
ENGINE_PORT = 8000
SMALL = {"requests": {"cpu": "50m", "memory": "128Mi"}}
LLM_D_VALUES = {
    "router": {
        "modelServers": {"matchLabels": ENGINE_LABELS},
        "monitoring": {"prometheus": {"auth": {"enabled": False}}},
        "epp": {
            "replicas": 2,
            "haMode": "all-active",
            "resources": SMALL,
            "flags": {
                # Two engines need over a core to answer a scrape every 50 ms.
                "refresh-metrics-interval": "1s",
                # Without a certificate, a picker is ready before it listens; see the guide's limits.
                "cert-path": "/tls",
            },
            "volumes": [{"name": "tls", "secret": {"secretName": "picker-tls"}}],
            "volumeMounts": [{"name": "tls", "mountPath": "/tls"}],
        },
    }
}


class Gateway(ServiceEnvoy):
    """Relies on the pods' readiness alone, because llm-d's chart serves health checks on another port."""

    def _point_at(self, pickers, cluster):
        super()._point_at(pickers, cluster)
        del cluster["health_checks"]


class Site:
    """A cluster with llm-d's chart and two engines. The rig has no image of llm-d's own picker, so it cannot start."""

    def __init__(self):
        self.kubernetes = kubernetes = Kubernetes()
        self.engines = [
            Vllm(host=kubernetes.sandbox.add_outside_address(), port=ENGINE_PORT)
            for _ in range(2)
        ]
        kubernetes.add_node()
        kubernetes.add_volumes(3)
        kubernetes.add_namespace(NAMESPACE)
        self.files = release.files("--llm-d")
        for image in self.files.glob(f"kvindex-*-{release.ARCH}.tar"):
            kubernetes.import_image(image)
        for definitions in llm_d.crds(), llm_d.inference_pool_crd():
            kubernetes.kubectl("apply", "--server-side", "--filename", definitions)
        self.folder = processes.folder()
        (self.folder / "deploy").symlink_to(ROOT / "deploy")
        self.words = {
            "RELEASE": RELEASE,
            "LLM_D_CHART": str(llm_d.gateway_chart()),
            "MODEL": MODEL,
            "SELECTOR": "app=vllm",
            "REGISTRY": REGISTRY,
            "REDIS": self._start_redis(),
        }
        certificates.issue(self.folder / "tls", "127.0.0.1")
        self.shell(
            f"kubectl -n {NAMESPACE} create secret tls picker-tls --cert tls/tls.crt --key tls/tls.key"
        )
        self.shell(
            f"helm install RELEASE LLM_D_CHART -n {NAMESPACE} --values -",
            input=json.dumps(LLM_D_VALUES),
        )
        for engine in self.engines:
            self._add_pod(engine.wait_until_ready())

    def _start_redis(self):
        """Starts Redis beside the cluster, and returns its address."""
        host = self.kubernetes.sandbox.add_outside_address()
        port = next(ports)
        process = processes.start(
            "redis",
            tools.REDIS / "bin/redis-server",
            *("--bind", host, "--port", port, "--protected-mode", "no", "--save", ""),
        )

        def listens():
            with socket.create_connection((host, port), timeout=1):
                return True

        until("Redis listens", listens, process=process)
        return f"{host}:{port}"

    def _add_pod(self, engine):
        """vLLM has no image here, so it runs beside the cluster. A pod that no scheduler takes has its address."""
        name = f"vllm-{engine.event_port}"
        _python, *command = engine.process.args
        container = {"name": "vllm", "image": "vllm", "command": command}
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": NAMESPACE, "labels": ENGINE_LABELS},
            "spec": {"schedulerName": "none", "containers": [container]},
        }
        self.kubernetes.apply(pod)
        running = {
            "name": "vllm",
            "containerID": f"containerd://{secrets.token_hex(32)}",
            "ready": True,
            "state": {"running": {}},
        }
        status = {
            "containerStatuses": [running],
            "phase": "Running",
            "podIP": engine.host,
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        self.kubernetes.kubectl(
            *("patch", "pod", name, "--namespace", NAMESPACE, "--subresource=status"),
            *("--patch", json.dumps({"status": status})),
        )

    def fill_in(self, text):
        for word, value in self.words.items():
            text = text.replace(word, value)
        return text

    def shell(self, script, **options):
        """Runs commands of the guide, with this site's values."""
        programs = (
            tool / "bin" for tool in (tools.SHELL, tools.HELM, tools.KUBERNETES)
        )
        path = ":".join([*map(str, programs), os.environ["PATH"]])
        return self.kubernetes.run_client(
            *("bash", "-e", "-c", self.fill_in(script)),
            env={"PATH": path},
            cwd=self.folder,
            **options,
        )

    def follow_the_guide(self):
        (install,) = blocks("2. Install kvindex", "sh")
        # The default requests do not fit on one small machine.
        small = f"--set-json 'resources={json.dumps(SMALL)}'"
        self.shell(install.replace("--wait", f"--wait {small}"))
        plugin, shared_load = blocks("4. Switch the picker", "yaml")
        values = yaml.safe_load(self.fill_in(plugin + shared_load))
        for key in "volumes", "volumeMounts":
            values["router"]["epp"][key] += LLM_D_VALUES["router"]["epp"][key]
        (self.folder / "kvindex-plugin.yaml").write_text(yaml.safe_dump(values))
        switch, pods = blocks("4. Switch the picker", "sh")[-2:]
        self.replace_pods(switch, f"deployment/{RELEASE}-epp", PICKERS)
        assert self.shell(pods).count(" 1/1 ") == 2
        self.envoy = Gateway(self.kubernetes, f"{RELEASE}-epp", NAMESPACE)
        self.words["GATEWAY"] = self.envoy.address

    def pods(self, selector):
        return self.kubernetes.pods(selector, NAMESPACE)

    def metric(self, name, **labels):
        """Returns the sum over the ready pickers."""
        ready = [pod for pod in self.pods(PICKERS) if has_condition(pod, "Ready")]
        texts = (
            web.call(f"{pod['status']['podIP']}:9090", "/metrics") for pod in ready
        )
        return sum(llm_d.metric(text, name, **labels) for text in texts)

    def wait_for_matches(self):
        """Waits until the pickers know each engine's cache, which they can have learnt only from kvindex."""
        series = "llm_d_epp_prefix_predicted_cached_tokens_sum"

        def cache_a_chat(engine):
            chat = new_chat()
            web.call(engine.address, CHAT, chat)
            return chat

        def predicts_a_hit(chat):
            before = self.metric(series, plugin_type=KVINDEX_PRODUCER)
            usage = json.loads(web.call(self.envoy.address, CHAT, chat))["usage"]
            predicted = self.metric(series, plugin_type=KVINDEX_PRODUCER) - before
            return predicted >= usage["prompt_tokens_details"]["cached_tokens"] > 200

        def predicts_all_hits():
            chats = [cache_a_chat(engine) for engine in self.engines * 4]
            return all(map(predicts_a_hit, chats))

        until("all requests find their cached prompts", predicts_all_hits)

    @contextlib.contextmanager
    def requests_flowing(self):
        """Sends requests while the block runs. None may fail."""
        statuses = []

        def send():
            with web.send(self.envoy.address, CHAT, new_chat()) as response:
                response.read()
            statuses.append(response.status)

        with repeating(send, pause=0.2, threads=2):
            yield statuses
        assert set(statuses) == {200}, Counter(statuses)

    def replace_pods(self, command, workload, selector):
        """Runs a command that starts a rolling update, and waits until the old pods are gone."""

        def ids():
            return {pod["metadata"]["uid"] for pod in self.pods(selector)}

        old = ids()
        self.shell(command)
        self.shell(f"kubectl -n {NAMESPACE} rollout status {workload}")
        until("the old pods are gone", lambda: old.isdisjoint(ids()), PATIENCE)


def blocks(heading, language):
    return pages.code_blocks(pages.section(GUIDE, heading), language)


def new_chat():
    message = {"role": "user", "content": secrets.token_hex(200)}
    return {"model": MODEL, "messages": [message], "max_tokens": 1}


@pytest.fixture(scope="module")
def site(module_scope):
    with processes.within(module_scope):
        site = Site()
        site.follow_the_guide()
    with repeating(site.envoy.update, pause=0.2):
        site.wait_for_matches()
        yield site


def test_the_guide_gives_a_hit_and_shows_the_plugin(site, record):
    requests, logs = blocks("5. Check that it works", "sh")

    first, second = map(json.loads, site.shell(requests).splitlines())
    record(f"{first}, then {second}")
    assert first["cached"] < 48
    assert second["cached"] >= second["prompt"] - 16
    assert "Using the matches of kvindex" in site.shell(logs)
    workers = site.shell(blocks("3. Prepare the engines", "sh")[0])
    assert workers.count(" live") == len(site.engines), workers


def test_the_pickers_share_their_load_through_redis(site):
    host, port = site.words["REDIS"].split(":")
    command = tools.REDIS / "bin/redis-cli", "-h", host, "-p", port, "dbsize"
    assert until("Redis has keys", lambda: int(processes.run(*command).stdout)) > 0


def test_no_request_fails_while_the_nodes_restart(site, record):
    def count(result):
        return site.metric("kvindex_plugin_requests_total", result=result)

    matched_before = count("matched")
    with site.requests_flowing() as statuses:
        restart = f"kubectl -n {NAMESPACE} rollout restart statefulset/kvindex"
        site.replace_pods(restart, "statefulset/kvindex", NODES)
    matched = count("matched") - matched_before
    record(f"{len(statuses)} requests succeeded, {matched:.0f} with kvindex's matches")
    assert matched > len(statuses) / 2
    # Each node has a new address now.
    site.wait_for_matches()


@pytest.mark.parametrize(
    ("upgrade", "workload", "selector"),
    [
        pytest.param(
            "RELEASE LLM_D_CHART --set router.epp.podAnnotations.upgraded=yes",
            f"deployment/{RELEASE}-epp",
            PICKERS,
            id="llm-d",
        ),
        pytest.param(
            "kvindex deploy/helm/kvindex --set podAnnotations.upgraded=yes",
            "statefulset/kvindex",
            NODES,
            id="kvindex",
        ),
    ],
)
def test_either_chart_can_be_upgraded(site, upgrade, workload, selector, record):
    with site.requests_flowing() as statuses:
        command = f"helm upgrade {upgrade} -n {NAMESPACE} --reuse-values"
        site.replace_pods(command, workload, selector)
    record(f"{len(statuses)} requests succeeded")
    site.wait_for_matches()


@pytest.mark.needs(tools.PUBLISHING)
def test_the_pickers_image_is_published_with_the_notices_of_its_modules(site):
    image = release.publish(site.files, "image") + "-llm-d-picker"
    (archive,) = site.files.glob(f"*-llm-d-picker-{release.ARCH}.tar")
    version = archive.name.removeprefix("kvindex-").partition("-llm-d")[0]
    export = (
        f"{release.CRANE} export --platform=linux/{release.ARCH} {image}:{version} -"
    )
    notices = site.shell(
        f"{export} | tar -xO usr/share/doc/kvindex/THIRD-PARTY-NOTICES"
    ).splitlines()
    build = llm_d.go("version", "-m", llm_d.PROGRAM).splitlines()
    modules = [line.split()[1:3] for line in build if line.startswith("\tdep")]
    assert ["github.com/llm-d/llm-d-router", "v1.0.0"] in modules
    assert {" ".join(module) for module in modules} <= set(notices)
