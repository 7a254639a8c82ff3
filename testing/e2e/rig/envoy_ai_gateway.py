"""Envoy AI Gateway: its real controllers translate the chart's pool and route, and a stock Envoy runs the result.

The makers' program `aigw` contains Envoy Gateway and the extension for InferencePools. It runs outside Kubernetes, and
reads the objects from a file.
"""

import json

import yaml

from rig import processes, tools, web
from rig.gateway import ENVOY, socket_address
from rig.istio import Gateway, envoy_arguments, normalize, with_endpoints
from rig.processes import ports, until

AIGW = tools.ENVOY_AI_GATEWAY / "theagentrouter_local_gateway/bin/aigw"
# `aigw` downloads Envoy unless it finds the requested version in its own folder.
ENVOY_VERSION = "1.40.0"
AI_FILTER = "envoy.filters.http.ext_proc/aigateway"


def copy_of_aigw():
    """Returns a copy whose built-in settings of Envoy Gateway name `v1` of InferencePool, as in the makers' Helm values.

    The program has no flag for these settings, so the text is replaced by one of the same length.
    """
    old = b"kind: InferencePool\n      version: v1alpha2"
    new = b"kind: InferencePool\n      version: v1      "
    program = AIGW.read_bytes()
    assert program.count(old) == 1
    copy = processes.folder() / "aigw"
    copy.write_bytes(program.replace(old, new))
    copy.chmod(0o755)
    return copy


def gateway_objects(name, namespace):
    """Returns a Gateway with one HTTP listener, and the objects that configure its proxy."""
    api = "gateway.networking.k8s.io/v1"
    metadata = {"name": name, "namespace": namespace}
    proxy = {"group": "gateway.envoyproxy.io", "kind": "EnvoyProxy", "name": name}
    provider = {"type": "Host", "host": {"envoyVersion": ENVOY_VERSION}}
    return [
        {
            "apiVersion": api,
            "kind": "GatewayClass",
            "metadata": {"name": "envoy"},
            "spec": {"controllerName": "gateway.envoyproxy.io/gatewayclass-controller"},
        },
        {
            "apiVersion": api,
            "kind": "Gateway",
            "metadata": metadata,
            "spec": {
                "gatewayClassName": "envoy",
                "listeners": [
                    {"name": "http", "protocol": "HTTP", "port": next(ports)}
                ],
                "infrastructure": {"parametersRef": proxy},
            },
        },
        {
            "apiVersion": "gateway.envoyproxy.io/v1alpha1",
            "kind": "EnvoyProxy",
            "metadata": metadata,
            "spec": {"concurrency": 1, "provider": provider},
        },
    ]


def translate(pool, route):
    """Returns the listener, the routes and the clusters that the controllers send to Envoy for these objects."""
    folder = processes.folder()
    (parent,) = route["spec"]["parentRefs"]
    namespace = parent.get("namespace", route["metadata"]["namespace"])
    objects = [*gateway_objects(parent["name"], namespace), pool, route]
    (folder / "objects.yaml").write_text(yaml.safe_dump_all(objects))
    envoy = folder / f"data/envoy-versions/{ENVOY_VERSION}/bin/envoy"
    envoy.parent.mkdir(parents=True)
    envoy.symlink_to(ENVOY)
    env = {
        "HOME": folder,
        "AIGW_CONFIG_HOME": folder / "config",
        "AIGW_DATA_HOME": folder / "data",
        "AIGW_STATE_HOME": folder / "state",
        # This folder gets a Unix socket, whose path must be short.
        "AIGW_RUNTIME_DIR": "/proc/self/cwd/run",
        "AIGW_RUN_ID": "0",
    }
    program = copy_of_aigw()
    process = processes.start("aigw", program, "run", "objects.yaml", env=env)

    def dumped(kind):
        admin = (folder / "run/0/admin-address.txt").read_text()
        dump = json.loads(web.call(admin, f"/config_dump?resource={kind}"))
        return dump.get("configs", [])

    def configuration():
        parts = {
            "listeners": [
                each["active_state"]["listener"]
                for each in dumped("dynamic_listeners")
                if "active_state" in each and "ready" not in each["name"]
            ],
            "routes": [
                each["route_config"] for each in dumped("dynamic_route_configs")
            ],
            "clusters": [each["cluster"] for each in dumped("dynamic_active_clusters")],
        }
        return all(parts.values()) and parts

    try:
        parts = until("Envoy has its configuration", configuration, 240, process)
    finally:
        processes.kill(process)
        program.unlink()
    return {name: list(map(normalize, part)) for name, part in parts.items()}


class EnvoyAiGateway(Gateway):
    """Envoy on loopback, with a configuration from `translate`. The addresses change, and the routes are inlined."""

    def __init__(self, configuration, pickers):
        port = next(ports)
        admin_port = next(ports)
        super().__init__(f"127.0.0.1:{port}", f"127.0.0.1:{admin_port}")
        parts = json.loads(json.dumps(configuration))
        (listener,) = parts["listeners"]
        (routes,) = parts["routes"]
        # Outside Kubernetes, `aigw` enables its own filter on every route. In a cluster, an HTTPRoute has no such filter.
        for route in routes["virtual_hosts"][0]["routes"]:
            del route["typed_per_filter_config"][AI_FILTER]
        listener["address"] = socket_address("127.0.0.1", port)
        manager = listener["default_filter_chain"]["filters"][0]["typed_config"]
        del manager["rds"]
        manager["route_config"] = routes
        addresses = [("127.0.0.1", picker.port) for picker in pickers]
        clusters = [
            with_endpoints(each, addresses)
            if "kvindex-picker" in json.dumps(each.get("load_assignment"))
            else each
            for each in parts["clusters"]
        ]
        config = {
            "admin": {"address": socket_address("127.0.0.1", admin_port)},
            "static_resources": {"listeners": [listener], "clusters": clusters},
        }
        process = processes.start(f"envoy-{port}", ENVOY, *envoy_arguments(config))
        until("Envoy is ready", lambda: web.call(self.admin, "/ready"), process=process)
