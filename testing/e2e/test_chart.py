"""The objects that the Helm chart renders.

Runs Helm, with Kubernetes' schemas. Checks the golden files, permissions, bad values and the guide's network policy,
that no secret is rendered, and that no pod is discovered without the operator's selector.
"""

import functools
import itertools
import json
import re
import shlex
import shutil
import textwrap

import kubernetes_validate
import pytest
import yaml

from rig import KVINDEX, ROOT, chart, pages, processes, tools

pytestmark = pytest.mark.needs(tools.HELM)
each_example = pytest.mark.parametrize("example", chart.examples())

GOLDEN = ROOT / "deploy/helm/golden"
MANIFESTS = ROOT / "deploy/manifests/kvindex.yaml"
# The oldest Kubernetes that the chart supports, and the newest one with available schemas.
OLDEST = "1.33"
NEWEST = "1.37"
# Kinds of other projects, for which there is no schema.
FOREIGN_KINDS = {
    "ServiceMonitor",
    "PrometheusRule",
    "Certificate",
    "InferencePool",
    "HTTPRoute",
    "DestinationRule",
    "EnvoyFilter",
}

MONITORED = [
    "monitoring.serviceMonitor.enabled=true",
    'networkPolicy.monitoring=[{"podSelector": {}}]',
]
ROUTERS = ["router.enabled=true", "router.replicaCount=2"]
# The name of the Job that creates the Secrets, and of the objects that it needs.
JOB = "kvindex-secrets"


@functools.cache
def objects(example):
    return chart.objects(chart.rendered(example))


def of_kind(example, *kinds):
    return [item for item in objects(example).values() if item["kind"] in kinds]


@functools.cache
def validate(object_as_json):
    """Validates each object once, because the examples have most objects in common."""
    for version in OLDEST, NEWEST:
        assert (
            kubernetes_validate.validate(
                json.loads(object_as_json), version, strict=True
            )
            == version
        )


@each_example
def test_passes_lint(example):
    values = ["--set", "image.repository=kvindex", *chart.examples()[example]]
    processes.run(chart.HELM, "lint", "--strict", chart.CHART, *values)


@each_example
def test_is_valid_for_the_oldest_and_the_newest_kubernetes(example):
    for version in OLDEST, NEWEST:
        assert chart.template(
            *chart.examples()[example], version=version
        ).stdout == chart.rendered(example)
    for item in objects(example).values():
        if item["kind"] not in FOREIGN_KINDS:
            validate(json.dumps(item))


@each_example
def test_renders_the_golden_file(example, assert_current):
    rendered = chart.rendered(example)
    for file in (chart.CHART / "files").glob("dashboard*.json"):
        dashboard = textwrap.indent(file.read_text(), "    ").rstrip("\n")
        rendered = rendered.replace(dashboard, f"    ({file.name})")
    assert_current(GOLDEN / f"{example}.yaml", rendered)


def test_each_golden_file_has_a_values_file():
    assert {file.stem for file in GOLDEN.glob("*.yaml")} == set(chart.examples())


def test_plain_manifests_are_the_defaults_and_select_no_pod(assert_current):
    head = "# Rendered from the chart's defaults by .ci/check --write.\n"
    head += "# Set both images and pod_selector, then: kubectl apply -f deploy/manifests/kvindex.yaml\n"
    head += f"apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {chart.NAMESPACE}\n"
    helm_lines = (
        r"(?m)^( *(helm\.sh/chart|app\.kubernetes\.io/managed-by)|# Source):.*\n"
    )
    before, after = re.sub(helm_lines, "", chart.rendered("default")).split(
        '    pod_selector = "app=vllm"\n'
    )
    selector = "    # Required: the labels of your engines' pods, such as app=vllm. These pods get prompts.\n"
    selector += '    pod_selector = ""\n'
    assert_current(MANIFESTS, head + before + selector + after)


def test_node_of_the_plain_manifests_needs_a_selector(folder):
    config = chart.objects(MANIFESTS.read_text())["ConfigMap", "kvindex"]
    text = config["data"]["kvindex.toml"]

    def load(text):
        (folder / "kvindex.toml").write_text(text)
        env = chart.node_variables("default")
        env["KVINDEX_CONFIG"] = folder / "kvindex.toml"
        return processes.run(KVINDEX, "config", "show", env=env, check=False)

    refused = load(text)
    assert refused.returncode != 0
    assert "needs discovery.pod_selector" in refused.stderr
    edited = text.replace('pod_selector = ""', 'pod_selector = "app=vllm"')
    assert load(edited).returncode == 0


@pytest.mark.parametrize(
    "file", sorted(ROOT.glob("deploy/helm/bad/*.yaml")), ids=lambda file: file.stem
)
def test_rejects_bad_values_with_the_reason(file):
    done = chart.template("--values", file, check=False)
    assert done.returncode != 0
    assert (
        file.read_text().splitlines()[0].removeprefix("# refused with: ") in done.stderr
    )


@pytest.mark.parametrize("is_cluster", [True, False])
def test_without_volumes_only_a_single_node_has_a_data_directory(is_cluster):
    """A member leaves its cluster when it stops only if it has no data directory."""
    values = {
        "persistence": {"enabled": False},
        "cluster": {"enabled": is_cluster},
        "replicaCount": 3 if is_cluster else 1,
    }
    text = chart.template(chart.SELECTOR, values=values).stdout
    assert ("data_dir =" in text) != is_cluster
    assert text.count("- name: data\n") == (0 if is_cluster else 2)


def test_requires_an_image():
    done = chart.template(chart.SELECTOR, "--set", "image.repository=", check=False)
    assert done.returncode != 0
    assert "image.repository is required" in done.stderr


# The following mistakes are easy to miss in the diff of a golden file.


@each_example
def test_grants_only_the_rights_that_discovery_needs(example):
    config = chart.node_config(example)
    assert bool(of_kind(example, "ClusterRole")) == ('namespace = "*"' in config)
    for role in of_kind(example, "Role", "ClusterRole"):
        if role["metadata"]["name"] == JOB:
            continue
        for rule in role["rules"]:
            assert set(rule["verbs"]) == {"get", "list", "watch"}
            assert "*" not in rule["resources"] + rule["apiGroups"]
    pod = chart.node_pod(example)
    assert pod["automountServiceAccountToken"] == ('source = "kubernetes"' in config)


@each_example
def test_pods_have_no_privileges(example):
    for workload in of_kind(example, "StatefulSet", "Deployment", "Job"):
        pod = workload["spec"]["template"]["spec"]
        assert pod["containers"][0]["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "privileged": False,
            "capabilities": {"drop": ["ALL"]},
        }
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["seccompProfile"]["type"] == "RuntimeDefault"


def test_nodes_have_time_to_stop():
    pod = chart.node_pod("default")
    container = pod["containers"][0]
    # A node drains its calls and transfers its shards.
    assert (
        pod["terminationGracePeriodSeconds"]
        > container["lifecycle"]["preStop"]["sleep"]["seconds"] + 10
    )


@each_example
def test_only_nodes_reach_the_peer_port(example):
    for policy in of_kind(example, "NetworkPolicy"):
        for rule in policy["spec"].get("ingress", []):
            if any(port["port"] == "peers" for port in rule["ports"]):
                assert rule["from"] == [{"podSelector": policy["spec"]["podSelector"]}]


@each_example
def test_nodes_are_probed_on_their_metrics_port(example):
    for nodes in of_kind(example, "StatefulSet"):
        (container,) = nodes["spec"]["template"]["spec"]["containers"]
        for probe in "startupProbe", "livenessProbe", "readinessProbe":
            assert container[probe]["httpGet"]["port"] == "metrics"


@pytest.mark.parametrize(
    ("values", "cores"),
    [
        ({}, ["4"]),
        ({"resources": {"requests": {"cpu": "50m"}}}, ["1"]),
        ({"resources": {"requests": {"cpu": "1100m"}}}, ["5"]),
        ({"resources": {"requests": {"cpu": 1.5}}}, ["6"]),
        ({"resources": None}, []),
        ({"config": {"server": {"max_cores": 32}}}, ["32"]),
        ({"config": {"server": {"max_cores": 0}}}, ["0"]),
    ],
)
def test_nodes_get_four_times_their_cpu_request(values, cores):
    rendered = chart.template(chart.SELECTOR, values=values).stdout
    assert re.findall(r"max_cores = (.*)", rendered) == cores


POOL = {"name": "qwen", "selector": {"app": "qwen", "tier": "a"}}
EXISTING_POOL = {"enabled": True, "inferencePool": {"name": "qwen"}}
# Each form of a release that creates no pool, and so has no selector but that of discovery.
FORMS = {
    "index": {},
    "single-node": {"cluster": {"enabled": False}, "replicaCount": 1},
    "router": {"router": {"enabled": True}},
    "routers": {"router": {"enabled": True, "replicaCount": 2}},
    "existing-pool": {"picker": EXISTING_POOL},
    "router-and-existing-pool": {"router": {"enabled": True}, "picker": EXISTING_POOL},
    "router-and-disabled-picker": {
        "router": {"enabled": True},
        "picker": {"inferencePool": POOL},
    },
    "static-workers": {
        "router": {"enabled": True},
        "staticWorkers": [{"worker_id": "a", "model": "m"}],
    },
}
each_form = pytest.mark.parametrize("form", FORMS)


def selectors(rendered):
    """Returns the selectors in the nodes' configuration by their kind: `pod` or `service`."""
    return dict(re.findall(r'(pod|service)_selector = "(.+)"', rendered))


@each_form
@pytest.mark.parametrize(
    "discovery",
    [
        {},
        {"pod_selector": ""},
        {"pod_selector": " ", "service_selector": ""},
        {"namespace": "*"},
        {"port": 5557},
    ],
    ids=json.dumps,
)
def test_discovery_without_a_selector_is_refused(form, discovery):
    values = FORMS[form] | {"config": {"discovery": discovery}}
    done = chart.template(values=values, check=False)
    assert done.returncode != 0
    assert "config.discovery.pod_selector is required" in done.stderr


@each_form
@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("config.discovery.pod_selector=a=b", {"pod": "a=b"}),
        ("config.discovery.service_selector=a=b", {"service": "a=b"}),
        ("app.serviceDiscovery.labelSelector=a=b", {"pod": "a=b", "service": "a=b"}),
        ("config.discovery.source=off", {}),
    ],
)
def test_nodes_get_only_the_operators_selector(form, setting, expected):
    rendered = chart.template(f"--set={setting}", values=FORMS[form]).stdout
    assert selectors(rendered) == expected


@pytest.mark.parametrize("has_router", [False, True])
@pytest.mark.parametrize(
    ("discovery", "expected"),
    [
        ({}, {"pod": "app=qwen,tier=a"}),
        ({"pod_selector": ""}, {"pod": "app=qwen,tier=a"}),
        ({"pod_selector": "own"}, {"pod": "own"}),
        ({"service_selector": "own"}, {"service": "own"}),
    ],
)
def test_release_with_a_pool_discovers_only_the_pools_pods(
    has_router, discovery, expected
):
    values = {
        "router": {"enabled": has_router},
        "picker": {"enabled": True, "inferencePool": POOL},
        "config": {"discovery": discovery},
    }
    assert selectors(chart.template(values=values).stdout) == expected


@pytest.mark.parametrize("example", ["picker", "existing-pool"])
def test_pickers_choose_only_among_the_pods_of_their_pool(example):
    pod = objects(example)["Deployment", "kvindex-picker"]["spec"]["template"]["spec"]
    assert f"--inference-pool={chart.NAMESPACE}/llama" in pod["containers"][0]["args"]


def test_pickers_connect_to_every_ready_node():
    """A Service with a cluster IP would give each picker one connection."""
    found = objects("picker")
    picker = found["Deployment", "kvindex-picker"]["spec"]["template"]["spec"][
        "containers"
    ][0]
    name, port = re.search(
        r"--server=https?://([\w-]+)\S*:(\d+)", " ".join(picker["args"])
    ).groups()
    service = found["Service", name]["spec"]
    nodes = found["StatefulSet", "kvindex"]["spec"]
    assert service.get("clusterIP") == "None"
    assert not service.get("publishNotReadyAddresses")
    assert service["selector"] == nodes["selector"]["matchLabels"]
    # A headless Service does not translate ports.
    assert {"name": "http", "containerPort": int(port)} in nodes["template"]["spec"][
        "containers"
    ][0]["ports"]


def with_picker(*settings):
    """Returns the `spec` of each object of the example `picker`, with further values."""
    flags = [f"--set-json={setting}" for setting in settings]
    found = chart.objects(chart.template(*chart.examples()["picker"], *flags).stdout)
    for item in found.values():
        if item["kind"] not in FOREIGN_KINDS:
            validate(json.dumps(item))
    return {key: item.get("spec") for key, item in found.items()}


def picker_selector():
    return objects("picker")["Deployment", "kvindex-picker"]["spec"]["selector"]


def peers_by_port(rules):
    """Returns the peers of a NetworkPolicy's rules. None stands for any port or any peer."""
    return {
        port.get("port"): rule.get("from", rule.get("to"))
        for rule in rules
        for port in rule["ports"]
    }


def secret_of(pod, path):
    """Returns the name and the key of the Secret that a pod's container has at `path`."""
    folder, name = path.rsplit("/", 1)
    mounts = pod["containers"][0]["volumeMounts"]
    [mount] = [mount for mount in mounts if mount["mountPath"] == folder]
    [volume] = [volume for volume in pod["volumes"] if volume["name"] == mount["name"]]
    if "secret" in volume:
        return volume["secret"]["secretName"], name
    [found] = [
        (source["secret"]["name"], item["key"])
        for source in volume["projected"]["sources"]
        for item in source["secret"]["items"]
        if item["path"] == name
    ]
    return found


def test_nodes_and_pickers_get_the_secrets_for_engines():
    key = 'engines.keySecretName="api-key"'
    found = with_picker(
        key,
        'picker.engineCASecretName="engines-ca"',
        'picker.engineServerName="vllm.models.svc"',
    )
    picker = found["Deployment", "kvindex-picker"]["template"]["spec"]
    flags = dict(flag.split("=", 1) for flag in picker["containers"][0]["args"][2:])
    assert secret_of(picker, flags["--engine-key-file"]) == ("api-key", "key")
    assert secret_of(picker, flags["--engine-ca"]) == ("engines-ca", "ca.crt")
    assert flags["--engine-server-name"] == "vllm.models.svc"

    text = chart.template(chart.SELECTOR, f"--set-json={key}").stdout
    [path] = re.findall(r'engine_key_file = "(.*)"', text)
    node = found["StatefulSet", "kvindex"]["template"]["spec"]
    assert secret_of(node, path) == ("api-key", "key")


def variables(pod):
    return {item["name"]: item.get("value") for item in pod["containers"][0]["env"]}


@each_example
def test_renders_no_secret(example):
    assert not of_kind(example, "Secret")
    assert not re.search("kvi_|BEGIN", chart.rendered(example))


@each_example
def test_only_the_example_for_infernex_is_open(example):
    settings = chart.node_config(example) + str(chart.node_variables(example)).lower()
    assert ("remote_queries" in settings) == (example == "infernex")
    assert "remote_changes" not in settings and "allow_plaintext" not in settings
    if of_kind(example, "StatefulSet"):
        assert ("/etc/kvindex/access/" in settings) == (example != "infernex")
        assert ("peer_cert" in settings) == (example != "edge")


def test_the_guide_that_replaces_infernexs_router_switches_tokens_on():
    step = pages.section("docs/use/replace-infernex.md", "Replace the router too")
    [command] = pages.code_blocks(step, "sh")
    flags = shlex.split(command.replace("\\\n", "").partition("infernex.yaml")[2])
    rendered = chart.template(*chart.examples()["infernex"], *flags).stdout
    assert "KVINDEX_ACCESS_FILE" in rendered and "--token-file" in rendered


def test_routers_and_pickers_get_only_the_client_token():
    found = with_picker(*ROUTERS)
    for name in "kvindex-router", "kvindex-picker":
        pod = found["Deployment", name]["template"]["spec"]
        [path] = re.findall(
            r"--token-file=(\S+)", " ".join(pod["containers"][0]["args"])
        )
        assert secret_of(pod, path) == ("kvindex-client-token", "token")
        assert not re.search("admin-token|peer-certificate", json.dumps(pod))
    node = found["StatefulSet", "kvindex"]["template"]["spec"]
    path = variables(node)["KVINDEX_TOKEN_FILE"]
    assert secret_of(node, path) == ("kvindex-admin-token", "token")


@pytest.mark.parametrize(
    ("values", "generated"),
    [
        ("access.tokens=true", ["client", "admin", "peer"]),
        ("access.tokens=false", ["peer"]),
        ("access.secretName=own", ["peer"]),
        ("tls.peer.enabled=false", ["client", "admin"]),
        ("tls.peer.secretName=own", ["client", "admin"]),
        ("cluster.enabled=false,replicaCount=1", ["client", "admin"]),
        ("access.secretName=own,tls.peer.secretName=own,rbac.create=false", []),
    ],
)
def test_job_creates_the_secrets_that_the_values_do_not_name(values, generated):
    found = chart.objects(chart.template(chart.SELECTOR, "--set", values).stdout)
    created = dict(re.findall(r"--(\w+)-secret=([\w-]+)", str(found.get(("Job", JOB)))))
    assert list(created) == generated
    if not generated:
        assert JOB not in (name for _, name in found)
        return
    create, by_name, *others = found["Role", JOB]["rules"]
    assert create["verbs"] == ["create"]
    assert by_name["resourceNames"] == list(created.values())
    assert all(rule["verbs"] == ["get"] and rule["resourceNames"] for rule in others)


def test_generated_secrets_do_not_change_the_file_that_old_pods_read():
    opened = chart.template(
        chart.SELECTOR, "--set", "access.tokens=false,tls.peer.enabled=false"
    )
    config = chart.objects(opened.stdout)["ConfigMap", "kvindex"]
    assert config == objects("default")["ConfigMap", "kvindex"]


def test_reused_values_of_an_older_chart_are_closed(folder):
    """`helm upgrade --reuse-values` replaces the chart's defaults by those of the installed one."""
    older = shutil.copytree(chart.CHART, folder / "kvindex")
    values = yaml.safe_load((older / "values.yaml").read_text())
    del values["access"]["tokens"], values["tls"]["peer"]["enabled"]
    del values["secretsJob"]
    (older / "values.yaml").write_text(yaml.safe_dump(values))
    rendered = chart.template(chart.SELECTOR, folder=older).stdout
    assert rendered == chart.rendered("default")


def test_job_runs_where_the_nodes_run_but_is_not_taken_for_one():
    settings = {
        "imagePullSecrets": [{"name": "registry"}],
        "nodeSelector": {"pool": "system"},
        "tolerations": [{"operator": "Exists"}],
    }
    values = settings | {"podLabels": {"sidecar.istio.io/inject": "true"}}
    found = chart.objects(chart.template(chart.SELECTOR, values=values).stdout)
    pod = found["Job", JOB]["spec"]["template"]
    assert settings.items() <= pod["spec"].items()
    labels = pod["metadata"]["labels"]
    assert labels["sidecar.istio.io/inject"] == "false"

    def selects_the_pod(spec):
        selector = spec.get("selector") or spec.get("podSelector")
        return (
            selector and selector.get("matchLabels", selector).items() <= labels.items()
        )

    selecting = [
        key
        for key, spec in with_picker(*ROUTERS).items()
        if selects_the_pod(spec or {})
    ]
    assert selecting == [("NetworkPolicy", JOB)]


def test_the_guides_policy_admits_only_nodes_to_the_event_ports_of_the_guides():
    section = pages.section("docs/operate/kubernetes.md", "Network policy")
    [policy] = map(yaml.safe_load, pages.code_blocks(section, "yaml"))
    validate(json.dumps(policy))
    guides = [
        ROOT / "README.md",
        *ROOT.glob("docs/router/*.md"),
        *ROOT.glob("docs/use/*.md"),
    ]
    advised = {
        int(port)
        for guide in guides
        for port in re.findall(r'endpoint": ?"tcp://\*:([1-9]\d*)', guide.read_text())
    }
    assert len(advised) == 2
    for number in advised:
        [[peer]] = (
            rule["from"]
            for rule in policy["spec"]["ingress"]
            for port in rule["ports"]
            if port["port"] <= number <= port.get("endPort", port["port"])
        )
        [names] = peer["podSelector"]["matchExpressions"]
        with_node = of_kind("default", "StatefulSet") + of_kind("router", "Deployment")
        assert names["values"] == [
            item["spec"]["template"]["metadata"]["labels"][names["key"]]
            for item in with_node
        ]


def test_pickers_are_evicted_one_at_a_time():
    budget = with_picker()["PodDisruptionBudget", "kvindex-picker"]
    assert (budget["selector"], budget["maxUnavailable"]) == (picker_selector(), 1)


def test_pickers_avoid_only_the_pickers_of_their_revision():
    pod = with_picker('podAntiAffinity="hard"')["Deployment", "kvindex-picker"][
        "template"
    ]["spec"]
    [machines] = pod["affinity"]["podAntiAffinity"][
        "requiredDuringSchedulingIgnoredDuringExecution"
    ]
    [zones] = pod["topologySpreadConstraints"]
    for term in machines, zones:
        assert (term["labelSelector"], term["matchLabelKeys"]) == (
            picker_selector(),
            ["pod-template-hash"],
        )


def test_network_policies_allow_exactly_the_connections_of_a_picker():
    gateways, prometheus = (
        [{"podSelector": {"matchLabels": {"app": app}}}]
        for app in ("gateway", "prometheus")
    )
    found = with_picker(
        f"networkPolicy={json.dumps({'gateways': gateways, 'monitoring': prometheus, 'clients': []})}"
    )
    pickers = found["NetworkPolicy", "kvindex-picker"]
    nodes = found["NetworkPolicy", "kvindex"]
    assert pickers["podSelector"] == picker_selector()
    assert peers_by_port(pickers["ingress"]) == {
        "ext-proc": gateways,
        "admin": prometheus,
    }
    index = [{"podSelector": nodes["podSelector"]}]
    engines = [{"podSelector": {}}]
    assert peers_by_port(pickers["egress"]) == {
        53: None,
        5353: None,
        9590: index,
        8000: engines,
        443: None,
        6443: None,
    }
    from_pickers = {
        "from": [{"podSelector": picker_selector()}],
        "ports": [{"port": "http", "protocol": "TCP"}],
    }
    assert from_pickers in nodes["ingress"]


def test_pickers_reach_the_engines_of_an_existing_pool_on_any_port():
    policy = objects("existing-pool")["NetworkPolicy", "kvindex-picker"]["spec"]
    assert peers_by_port(policy["egress"])[None] == [{"podSelector": {}}]


@pytest.mark.parametrize(
    "monitor, job",
    [
        ("kvindex", "kvindex-peers"),
        ("kvindex-picker", "kvindex-picker"),
        ("kvindex-router", "kvindex-admin-router"),
    ],
)
def test_each_service_monitor_selects_one_service_and_a_port_of_it(monitor, job):
    spec = with_picker(*MONITORED, *ROUTERS)["ServiceMonitor", monitor]
    wanted = spec["selector"]["matchLabels"].items()
    [service] = [
        item
        for (kind, _), item in (objects("picker") | objects("routers")).items()
        if kind == "Service" and wanted <= item["metadata"]["labels"].items()
    ]
    assert service["metadata"]["name"] == job
    assert spec["endpoints"][0]["port"] in [
        port["name"] for port in service["spec"]["ports"]
    ]


def test_switches_of_the_nodes_apply_to_the_pickers():
    switches = ["networkPolicy.enabled=false", "podDisruptionBudget.enabled=false"]
    found = with_picker(*switches, "topologySpread=false", 'podAntiAffinity="none"')
    assert not {kind for kind, _ in found} & {
        "NetworkPolicy",
        "PodDisruptionBudget",
        "ServiceMonitor",
    }
    assert not {"affinity", "topologySpreadConstraints"} & set(
        found["Deployment", "kvindex-picker"]["template"]["spec"]
    )


def test_single_router_is_the_only_pod():
    workloads = of_kind("router", "StatefulSet", "Deployment", "Job")
    assert [item["metadata"]["name"] for item in workloads] == ["kvindex-router"]


def test_network_policies_allow_exactly_the_connections_of_several_routers():
    found = objects("routers")
    routers = found["NetworkPolicy", "kvindex-router"]["spec"]
    nodes = found["NetworkPolicy", "kvindex"]["spec"]
    namespace = [{"podSelector": {}}]
    assert peers_by_port(routers["ingress"]) == {"http": namespace}
    assert peers_by_port(routers["egress"]) == {
        53: None,
        5353: None,
        9590: [{"podSelector": nodes["podSelector"]}],
        8000: namespace,
    }
    assert [{"podSelector": routers["podSelector"]}] in [
        rule["from"] for rule in nodes["ingress"]
    ]


@each_example
def test_every_policy_allows_dns_on_the_usual_port_and_on_openshifts(example):
    policies = of_kind(example, "NetworkPolicy")
    assert policies
    for policy in policies:
        to_any_address = [
            port
            for rule in policy["spec"]["egress"]
            if "to" not in rule
            for port in rule["ports"]
        ]
        for number, protocol in itertools.product((53, 5353), ("UDP", "TCP")):
            assert {"port": number, "protocol": protocol} in to_any_address


@pytest.mark.parametrize(
    ("example", "settings", "count"), [("router", [], 1), ("picker", ROUTERS, 4)]
)
def test_every_policy_gets_the_extra_egress(example, settings, count):
    rule = {"ports": [{"port": 1053, "protocol": "UDP"}]}
    rendered = chart.template(
        *chart.examples()[example],
        *(f"--set={setting}" for setting in settings),
        values={"networkPolicy": {"extraEgress": [rule]}},
    ).stdout
    last_rules = [
        item["spec"]["egress"][-1]
        for item in chart.objects(rendered).values()
        if item["kind"] == "NetworkPolicy"
    ]
    assert last_rules == [rule] * count


def test_network_policies_follow_from_other_values():
    found = with_picker(
        'picker.gateways=[{"name": "g", "namespace": "edge"}]',
        "picker.inferencePool.targetPorts=[8123]",
        *ROUTERS,
        "router.enginePorts=[8456]",
        'router.service.type="LoadBalancer"',
    )
    nodes, pickers, routers = (
        found["NetworkPolicy", f"kvindex{suffix}"]
        for suffix in ("", "-picker", "-router")
    )
    edge = {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "edge"}}
    }
    assert edge in peers_by_port(pickers["ingress"])["ext-proc"]
    assert {8123, 8456} <= set(peers_by_port(nodes["egress"]))
    assert peers_by_port(routers["ingress"]) == {"http": None}


def test_common_labels_and_user_reach_every_object_but_no_selector():
    settings = [
        *ROUTERS,
        *MONITORED,
        'commonLabels={"team": "ai"}',
        "podSecurityContext.runAsUser=1000",
    ]
    flags = [f"--set-json={setting}" for setting in settings]
    for item in chart.objects(
        chart.template(*chart.examples()["picker"], *flags).stdout
    ).values():
        assert item["metadata"]["labels"]["team"] == "ai", item["kind"]
        spec = item.get("spec", {})
        assert "team" not in json.dumps(spec.get("selector", spec.get("podSelector")))
        if pod := spec.get("template"):
            assert pod["metadata"]["labels"]["team"] == "ai"
            assert pod["spec"]["securityContext"]["runAsUser"] == 1000


def test_pod_labels_and_annotations_reach_every_pod():
    found = with_picker(
        *ROUTERS,
        'podLabels={"sidecar.istio.io/inject": "false"}',
        'podAnnotations={"team": "ai"}',
    )
    pods = [spec["template"] for spec in found.values() if "template" in (spec or {})]
    assert len(pods) == 4
    for pod in pods:
        assert pod["metadata"]["labels"]["sidecar.istio.io/inject"] == "false"
        assert pod["metadata"]["annotations"]["team"] == "ai"


def istio_objects(*flags, example="picker"):
    """Returns the kind, the namespace and the name of each of Istio's objects."""
    text = chart.template(*chart.examples()[example], *flags).stdout
    return sorted(
        (item["kind"], item["metadata"]["namespace"], item["metadata"]["name"])
        for item in yaml.safe_load_all(text)
        if item and "istio.io" in item["apiVersion"]
    )


@pytest.mark.parametrize("has_crds", [False, True])
@pytest.mark.parametrize("value", ["auto", "true", "false"])
def test_istios_objects_follow_the_value_or_else_the_crds(value, has_crds):
    crds = ["--api-versions=networking.istio.io/v1alpha3"] if has_crds else []
    expected = {"auto": has_crds, "true": True, "false": False}[value]
    for flag in "--set", "--set-string":
        assert bool(istio_objects(flag, f"picker.istio={value}", *crds)) == expected
    assert not istio_objects(f"--set=picker.istio={value}", *crds, example="default")


@pytest.mark.parametrize(
    ("example", "settings", "namespaces"),
    [
        ("picker", [], [chart.NAMESPACE]),
        ("picker", ["gateways[0].name=a", "gateways[0].namespace=edge"], ["edge"]),
        ("picker", ["gatewayNamespaces={edge,edge}"], [chart.NAMESPACE, "edge"]),
        ("existing-pool", [], [chart.NAMESPACE]),
        ("existing-pool", ["gatewayNamespaces={kserve}"], ["kserve"]),
    ],
)
def test_each_namespace_of_a_gateway_gets_a_filter_and_access(
    example, settings, namespaces
):
    flags = [f"--set=picker.{setting}" for setting in ["istio=true", *settings]]
    name = f"kvindex-picker.{chart.NAMESPACE}"
    assert istio_objects(*flags, example=example) == [
        ("DestinationRule", chart.NAMESPACE, "kvindex-picker"),
        *(("EnvoyFilter", namespace, name) for namespace in namespaces),
    ]
    found = chart.objects(chart.template(*chart.examples()[example], *flags).stdout)
    ingress = found["NetworkPolicy", "kvindex-picker"]["spec"]["ingress"]
    own, *others = peers_by_port(ingress)["ext-proc"]
    assert own == {"podSelector": {}}
    assert [
        peer["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"]
        for peer in others
    ] == [namespace for namespace in namespaces if namespace != chart.NAMESPACE]


def test_releases_that_share_a_gateway_have_different_filters():
    flags = ["--set=picker.istio=true", "--set=picker.gatewayNamespaces={edge}"]
    releases = [
        ["--namespace=a", "--set=fullnameOverride=x"],
        ["--namespace=b", "--set=fullnameOverride=x"],
        ["--namespace=picker-b", "--set=fullnameOverride=x"],
        ["--namespace=b", "--set=fullnameOverride=x-picker"],
    ]
    found = [each for release in releases for each in istio_objects(*flags, *release)]
    assert len(set(found)) == len(found)


@pytest.mark.parametrize(
    ("flags", "protocol"), [([], "https"), (["--plaintext"], "kubernetes.io/h2c")]
)
def test_service_and_destination_rule_fit_the_pickers_port(flags, protocol):
    found = with_picker("picker.istio=true", f"picker.extraArgs={json.dumps(flags)}")
    assert found["Service", "kvindex-picker"]["ports"][0]["appProtocol"] == protocol
    assert (("DestinationRule", "kvindex-picker") in found) == (protocol == "https")


def test_without_istio_the_pickers_port_declares_http2():
    found = with_picker("picker.istio=false")
    assert found["Service", "kvindex-picker"]["ports"][0]["appProtocol"] == "http2"


def test_the_guides_second_model_gets_a_route_of_its_own():
    step = pages.section("docs/router/kubernetes-gateway.md", "A second model")
    by_host, by_header = map(yaml.safe_load, pages.code_blocks(step, "yaml"))

    def route_for(values, name):
        rendered = chart.template(*chart.examples()["picker"], values=values).stdout
        return chart.objects(rendered)["HTTPRoute", name]["spec"]

    route = route_for(by_host, by_host["picker"]["inferencePool"]["name"])
    assert route["hostnames"] == by_host["picker"]["route"]["hostnames"]
    (default,) = route["rules"][0]["matches"]
    assert default == {"path": {"type": "PathPrefix", "value": "/v1"}}

    (match,) = route_for(by_header, "llama")["rules"][0]["matches"]
    assert [match] == by_header["picker"]["route"]["matches"]
    assert match["path"] == default["path"]
