"""The steps of the guide, on a real Kubernetes cluster with the real CRDs and a real istiod.

The CRDs are those of the Gateway API, its Inference Extension and llm-d. Checks with Envoy:
- The steps of the gateway's guide work, also with the Gateway in another namespace, and for a second model.
- Restarts fail no request.
- The commands for status 500 work.
- The recipe for llm-d works with llm-d's chart, also after a later upgrade of that chart.
- istio/generated.json is current.
"""

import contextlib
import json
import os
import re
import secrets
from collections import Counter

import pytest
import yaml

from rig import ROOT, chart, llm_d, pages, processes, release, tools, web
from rig.background import repeating
from rig.gateway import PATIENT
from rig.istio import RECORDING, Istio, apply_envoy_filter, istiod_inputs
from rig.kubernetes import PATIENCE, Kubernetes, has_condition
from rig.processes import until

pytestmark = [
    pytest.mark.provided(tools.ISTIOD, tools.CRDS),
    pytest.mark.needs(tools.KUBERNETES, tools.ENVOY, tools.SHELL, *release.TOOLS),
]

GUIDE = "docs/router/kubernetes-gateway.md"
NAMESPACE = chart.NAMESPACE
GATEWAY = "inference-gateway"
NODES = "app.kubernetes.io/name=kvindex,app.kubernetes.io/instance=kvindex"
PICKERS = "app.kubernetes.io/name=kvindex-picker"
ENGINES = 3


def commands(page, heading):
    return pages.code_blocks(pages.section(page, heading), "sh")


class Site:
    """A user's cluster before kvindex is installed: Istio, a Gateway, and simulated engines."""

    def __init__(self, release_files, gateway_namespace):
        self.kubernetes = kubernetes = Kubernetes()
        kubernetes.add_node()
        kubernetes.add_volumes(3)
        kubernetes.add_namespace(NAMESPACE)
        (image,) = release_files.glob(f"kvindex-*-image-{release.ARCH}.tar")
        kubernetes.import_image(image)
        self.version = image.name.removeprefix("kvindex-").partition("-image-")[0]
        self.add_engines("llama", "simulated")
        self.istio = Istio(kubernetes)
        self.gateway = self.istio.add_gateway(GATEWAY, gateway_namespace)
        self.folder = processes.folder()
        (self.folder / "deploy").symlink_to(ROOT / "deploy")

    def add_engines(self, name, model):
        """Creates the Deployment `vllm-NAME`, whose pods have the label `app: vllm-NAME`."""
        text = (ROOT / "testing/e2e/manifests/engines.yaml").read_text()
        text = text.replace("IMAGE", f"kvindex:{self.version}")
        text = text.replace("vllm-llama", f"vllm-{name}")
        engines = yaml.safe_load(text.replace("--model=simulated", f"--model={model}"))
        engines["metadata"] = {"name": f"vllm-{name}", "namespace": NAMESPACE}
        engines["spec"]["replicas"] = ENGINES
        self.kubernetes.apply(engines)

    def shell(self, script, **options):
        """Runs commands of the documentation, with this site's values in place of the placeholders."""
        values = {
            "REGISTRY/": "",
            "MODEL": "simulated",
            "//GATEWAY/": f"//{self.gateway.address}/",
        }
        for placeholder, value in values.items():
            script = script.replace(placeholder, value)
        programs = [
            tool / "bin" for tool in (tools.SHELL, tools.HELM, tools.KUBERNETES)
        ]
        path = ":".join([*map(str, programs), os.environ["PATH"]])
        return self.kubernetes.run_client(
            *("bash", "-e", "-c", script),
            env={"PATH": path},
            cwd=self.folder,
            **options,
        )

    def install(self, **gateway_fields):
        """Step 3. `gateway_fields` are added to the entry of `picker.gateways`."""
        step = pages.section(GUIDE, "3. Install the chart")
        values = yaml.safe_load((chart.CHART / "examples/picker.yaml").read_text())
        values["picker"] |= yaml.safe_load(pages.code_blocks(step, "yaml")[0])["picker"]
        values["picker"]["gateways"][0] |= gateway_fields
        values["picker"]["extraArgs"] = list(PATIENT)
        (self.folder / "picker.yaml").write_text(yaml.safe_dump(values))
        self.shell(pages.code_blocks(step, "sh")[0])
        self.wait_for_pickers()

    def upgrade(self, setting):
        self.shell(
            f"helm upgrade kvindex deploy/helm/kvindex -n {NAMESPACE} --reuse-values --set {setting}"
        )

    def pickers(self):
        """Returns the admin addresses of the ready pickers."""
        pods = self.kubernetes.pods(PICKERS, NAMESPACE)
        return [
            f"{pod['status']['podIP']}:9003"
            for pod in pods
            if has_condition(pod, "Ready")
        ]

    def picks(self):
        series = "kvindex_picker_responses_total"
        return sum(web.metric(each, series) for each in self.pickers())

    def wait_for_pickers(self, count=2):
        def know_the_engines():
            series = "kvindex_picker_indexed_endpoints"
            known = [web.metric(each, series) for each in self.pickers()]
            return known == [ENGINES] * count

        until(f"{count} pickers know their engines", know_the_engines, PATIENCE)

    def status(self, headers=None, **fields):
        """Sends a new prompt through the gateway, and returns the status when the response has ended."""
        chat = new_chat(**fields)
        with self.gateway.send(chat, headers=headers) as response:
            response.read()
        return response.status

    def cached_tokens(self, chat, headers):
        with self.gateway.send(chat, headers=headers) as response:
            text = response.read()
        assert response.status == 200, text
        return json.loads(text)["usage"]["prompt_tokens_details"]["cached_tokens"]

    def wait_for_final_leaders(self):
        """A new cluster spreads its shards once it gets events. A prompt that is repeated during a handover may miss."""

        def each_node_leads_a_shard():
            self.status()
            pods = self.kubernetes.pods(NODES, NAMESPACE)
            addresses = [f"{pod['status']['podIP']}:9592" for pod in pods]
            led = [web.metric(each, "kvindex_shard_led") for each in addresses]
            return led == [1, 1, 1]

        until("each node leads a shard", each_node_leads_a_shard, PATIENCE)

    def assert_new_chats_hit(self, model="simulated", headers=None):
        """Sends six chats twice each. Chance explains six hits once in 729 runs."""
        self.wait_for_final_leaders()
        for _ in range(6):
            chat = new_chat(model=model)
            assert self.cached_tokens(chat, headers) < 32
            assert self.cached_tokens(chat, headers) >= 3000

    def wait_for_status(self, status):
        """istiod needs a moment to configure the gateway."""
        until(
            f"requests get status {status}", lambda: self.status() == status, PATIENCE
        )

    def assert_cache_hit(self):
        """Step 4."""
        self.wait_for_final_leaders()
        requests, logs, _ = commands(GUIDE, "4. Check the picks")
        first, second = map(json.loads, self.shell(requests).splitlines())
        assert first["cached"] < 32
        assert second["cached"] >= second["prompt"] - 16

        def best_matches():
            lines = self.shell(logs, check=False).splitlines()
            fields = [json.loads(line)["fields"] for line in lines]
            return [
                each["matched"]
                for each in fields
                if each.get("reason") == "best_match"
                and each.get("cached_tokens") == second["cached"]
            ]

        # If the second request overtakes the first one's events, its match is an estimate, one block short.
        expected = second["cached"], second["cached"] - 16
        until(
            "the log has the pick",
            lambda: any(matched in expected for matched in best_matches()),
        )

    @contextlib.contextmanager
    def requests_flowing(self):
        """Sends requests from before the block until after it. None may fail."""
        statuses = []

        def wait_for_responses():
            wanted = len(statuses) + 20
            until("requests are answered", lambda: len(statuses) >= wanted)

        with repeating(lambda: statuses.append(self.status()), pause=0.1, threads=3):
            wait_for_responses()
            yield statuses
            wait_for_responses()
        assert set(statuses) == {200}, Counter(statuses)

    def restart(self, deployment, selector):
        """Replaces all pods by a rolling update, and waits until the old ones are gone."""

        def names():
            return {
                pod["metadata"]["name"]
                for pod in self.kubernetes.pods(selector, NAMESPACE)
            }

        old = names()
        for command in "restart", "status":
            self.shell(
                f"kubectl -n {NAMESPACE} rollout {command} deployment/{deployment}"
            )
        until("the old pods are gone", lambda: old.isdisjoint(names()), PATIENCE)
        self.wait_for_pickers()


def new_chat(**fields):
    message = {"role": "user", "content": secrets.token_hex(1500)}
    return {"model": "simulated", "messages": [message], "max_tokens": 4, **fields}


def assert_step_5_makes_a_job_sheddable(site):
    step = pages.section(GUIDE, "5. Set priorities")
    (install_crd,) = pages.code_blocks(step, "sh")
    site.shell(re.sub(r"https://\S+/", f"{llm_d.crds()}/", install_crd))
    site.shell("kubectl wait crd --all --for=condition=Established")
    (site.folder / "nightly.yaml").write_text(pages.code_blocks(step, "yaml")[0])
    site.shell("kubectl apply -f nightly.yaml")
    nightly = {"x-gateway-inference-objective": "nightly"}

    def keep_engines_busy():
        message = {"role": "user", "content": secrets.token_hex(15_000)}
        assert site.status(messages=[message]) == 200

    with repeating(keep_engines_busy, pause=0, threads=8 * ENGINES):
        until("the job is refused", lambda: site.status(nightly) == 429, PATIENCE)
    until("the job is served again", lambda: site.status(nightly) == 200)


@pytest.mark.needs(llm_d.SOURCES)
@pytest.mark.parametrize("gateway_namespace", [NAMESPACE, "edge"])
def test_the_guide_gives_a_hit_and_restarts_lose_no_request(
    release_files, gateway_namespace, record
):
    site = Site(release_files, gateway_namespace)
    site.install(
        **({} if gateway_namespace == NAMESPACE else {"namespace": gateway_namespace})
    )
    site.wait_for_status(200)
    site.assert_cache_hit()
    assert_step_5_makes_a_job_sheddable(site)
    for deployment, selector in (
        ("kvindex-picker", PICKERS),
        ("vllm-llama", "app=vllm-llama"),
    ):
        with site.requests_flowing() as statuses:
            site.restart(deployment, selector)
        record(f"{len(statuses)} requests succeeded while {deployment} restarted")
    # The new engines have empty caches.
    site.assert_cache_hit()


def test_troubleshooting_tells_the_causes_apart_and_the_recording_is_current(
    release_files, write
):
    logs, route, objects, pool = commands(
        "docs/operate/troubleshooting.md", "Every request gets status 500"
    )
    site = Site(release_files, NAMESPACE)

    def wait_for_warning(text):
        def is_logged():
            return site.status() == 500 and text in site.shell(logs, check=False)

        until(f"the pickers log {text!r}", is_logged, PATIENCE)

    site.install()
    site.wait_for_status(200)
    with_filter = site.gateway.configuration()
    assert not site.shell(logs, check=False)
    assert site.shell(route).count("=True") == 2
    assert re.match(r"kvindex-picker\n.*\n.*10\.244\.", site.shell(pool))

    site.upgrade("picker.istio=false")
    wait_for_warning("sends plain text to the TLS port")
    assert not site.shell(objects)

    site.upgrade("picker.istio=true")
    site.wait_for_status(200)
    site.shell(f"kubectl -n {NAMESPACE} delete envoyfilter --all")
    wait_for_warning("TLS server name is not a host name")
    assert "envoyfilter" not in site.shell(objects)
    assert_recording_is_current(site.gateway.configuration(), with_filter, write)

    site.istio.start(has_feature=False)
    until(
        "the route is refused",
        lambda: "ResolvedRefs=False" in site.shell(route),
        PATIENCE,
    )
    site.wait_for_status(500)


def assert_recording_is_current(without_filter, with_filter, write):
    """test_istio.py runs Envoy with the recording, and applies the chart's filter itself."""
    objects = chart.objects(chart.rendered("istio"))
    recording = {
        "source": "Sent by a real istiod, without the chart's EnvoyFilter. See test_istiod.py.",
        "inputs": istiod_inputs(objects),
        "configuration": without_filter,
    }
    if write:
        RECORDING.write_text(json.dumps(recording, indent=1) + "\n")
    assert json.loads(RECORDING.read_text()) == recording, (
        "this istiod sends another configuration; record it with --write"
    )
    envoy_filter = objects["EnvoyFilter", f"kvindex-picker.{NAMESPACE}"]
    patched = apply_envoy_filter(without_filter["picker"], envoy_filter)
    assert with_filter == without_filter | {"picker": patched}


def test_a_second_model_behind_the_same_gateway_gets_hits(release_files):
    site = Site(release_files, NAMESPACE)
    site.install()
    site.wait_for_status(200)
    site.add_engines("qwen", "qwen")
    fragment = pages.code_blocks(pages.section(GUIDE, "A second model"), "yaml")[0]
    (host,) = yaml.safe_load(fragment)["picker"]["route"]["hostnames"]
    # One node, because this machine has neither the volumes nor the CPU for three more.
    site.shell(
        f"helm install kvindex-qwen deploy/helm/kvindex -n {NAMESPACE} --wait --set image.repository=kvindex"
        " -f picker.yaml -f - --set replicaCount=1,cluster.enabled=false,persistence.enabled=false,picker.replicaCount=1"
        " --set resources.requests.cpu=10m,picker.resources.requests.cpu=10m",
        input=fragment,
    )
    site.wait_for_pickers(3)
    for model, headers in ("qwen", {"host": host}), ("simulated", {}):
        until(
            f"{model} is served",
            lambda model=model, headers=headers: (
                site.status(headers, model=model) == 200
            ),
            PATIENCE,
        )
        site.assert_new_chats_hit(model, headers)


@pytest.mark.needs(llm_d.SOURCES)
def test_the_pickers_take_over_from_llm_d_and_its_chart_can_still_be_upgraded(
    release_files,
):
    site = Site(release_files, "edge")
    values = {
        "provider": {"name": "istio"},
        "httpRoute": {"create": True, "inferenceGatewayNamespace": "edge"},
        "router": {
            "modelServers": {"matchLabels": {"app": "vllm-llama"}},
            # The rig has no image of llm-d's picker, so its pod stays unscheduled, and the gateway routes without it.
            "epp": {"resources": {"requests": {"cpu": "1000"}}},
        },
    }
    llm_d_release = f"llama {llm_d.gateway_chart()} -n {NAMESPACE} -f -"
    site.shell(f"helm install {llm_d_release}", input=json.dumps(values))
    small = {"resources": {"requests": {"cpu": "100m", "memory": "256Mi"}}}
    site.shell(
        f"helm install kvindex deploy/helm/kvindex -n {NAMESPACE} --set image.repository=kvindex -f -"
        " --set config.discovery.pod_selector=app=vllm-llama",
        input=json.dumps(small | {"picker": small | {"extraArgs": PATIENT}}),
    )
    site.wait_for_status(200)

    recipe = pages.section("docs/router/other-stacks.md", "llm-d and KServe")
    (site.folder / "picker.yaml").write_text(pages.code_blocks(recipe, "yaml")[0])
    site.shell(pages.code_blocks(recipe, "sh")[0])
    site.wait_for_pickers()
    until(
        "the pickers route", lambda: site.status() == 200 and site.picks() > 0, PATIENCE
    )
    site.assert_cache_hit()

    site.shell(f"helm upgrade {llm_d_release}", input=json.dumps(values))
    site.assert_new_chats_hit()

    site.upgrade("picker.enabled=false")
    until("the pickers are gone", lambda: not site.pickers(), PATIENCE)
    site.wait_for_status(200)
