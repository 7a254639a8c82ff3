"""Istio's gateway: a stock Envoy that a real istiod configures, or that has a recording of that configuration.

Istio's own build of Envoy and its agent are in no package registry, so neither runs here.
"""

import copy
import json
import re
from itertools import count
from pathlib import Path

from rig import processes, tools, web
from rig.gateway import ENVOY, EXPLAIN, assignment, socket_address
from rig.kubernetes import PATIENCE, has_condition
from rig.processes import ports, until

RECORDING = Path(__file__).parents[1] / "istio/generated.json"
FEATURE_FLAG = "ENABLE_GATEWAY_API_INFERENCE_EXTENSION"
GATEWAY_LABEL = "gateway.networking.k8s.io/gateway-name"
ENVOY_IMAGE = "localhost/envoy:1"
# The external addresses of gateways. They exist only in the sandbox.
GATEWAY_NETWORK = "10.97.0.0/24"
ADMIN_PORT = 15000
# istiod serves xDS here without TLS, so a proxy needs no agent.
XDS_PORT = 15010

ISTIOD_ENV = {
    "POD_NAMESPACE": "istio-system",
    "POD_NAME": "istiod",
    # Only Istio's Envoy has these two filters.
    "PILOT_ENABLE_METADATA_EXCHANGE": "false",
    "PILOT_ENABLE_ALPN_FILTER": "false",
    # The rig creates the gateways' pods, and installs no webhook.
    "PILOT_ENABLE_GATEWAY_API_DEPLOYMENT_CONTROLLER": "false",
    "ENABLE_LEADER_ELECTION": "false",
    "INJECT_ENABLED": "false",
    "INJECTION_WEBHOOK_CONFIG_NAME": "",
    "VALIDATION_WEBHOOK_CONFIG_NAME": "",
}
# Automatic mTLS needs the agent's certificates. Without a metrics provider, istiod adds no `istio.stats` filter.
MESH_CONFIG = {"enableAutoMtls": False, "enableTracing": False}


class Istio:
    """Installs the CRDs and runs istiod, outside the cluster. Needs `tools.ISTIOD`, `tools.CRDS` and `tools.ENVOY`."""

    def __init__(self, kubernetes):
        self._kubernetes = kubernetes
        self._hosts = (GATEWAY_NETWORK.replace("0/24", str(n)) for n in count(1))
        self._process = None
        for path in tools.CRDS.paths:
            kubernetes.kubectl("apply", "--server-side", "--filename", path)
        kubernetes.kubectl("wait", "crd", "--all", "--for=condition=Established")
        kubernetes.add_namespace("istio-system")
        kubernetes.sandbox.route(GATEWAY_NETWORK)
        libraries = re.findall(r"(/\S+) \(0x", processes.run("ldd", ENVOY).stdout)
        files = {"envoy": ENVOY} | {path[1:]: path for path in libraries}
        kubernetes.add_image(ENVOY_IMAGE, files, ["/envoy"])
        self.start()

    def start(self, *, has_feature=True):
        """Starts or restarts istiod, with or without its support for InferencePools."""
        if self._process:
            processes.kill(self._process)
        mesh = processes.folder() / "mesh.json"
        mesh.write_text(json.dumps(MESH_CONFIG))
        self._process = processes.start(
            "istiod",
            *(tools.ISTIOD.path, "discovery", "--httpsAddr="),
            *("--kubeconfig", self._kubernetes.kubeconfig, "--meshConfig", mesh),
            env=ISTIOD_ENV | {FEATURE_FLAG: json.dumps(has_feature)},
        )
        until(
            "istiod is ready",
            lambda: web.send("127.0.0.1:8080", "/ready").status == 200,
            PATIENCE,
            self._process,
        )

    def add_gateway(self, name, namespace):
        """Creates a Gateway that accepts the routes of all namespaces, with the pod and the Service that Istio expects."""
        kubernetes = self._kubernetes
        host = next(self._hosts)
        labels = {GATEWAY_LABEL: name}
        metadata = {"name": f"{name}-istio", "namespace": namespace, "labels": labels}
        listener = {
            "name": "http",
            "port": 80,
            "protocol": "HTTP",
            "allowedRoutes": {"namespaces": {"from": "All"}},
        }
        config = bootstrap(metadata, kubernetes.sandbox.outside_address)
        pod_ip = {"fieldRef": {"fieldPath": "status.podIP"}}
        container = {
            "name": "istio-proxy",
            "image": ENVOY_IMAGE,
            "args": envoy_arguments(config),
            "env": [{"name": "POD_IP", "valueFrom": pod_ip}],
        }
        port = {"name": "http", "port": 80, "targetPort": 8080, "appProtocol": "http"}
        kubernetes.add_namespace(namespace)
        kubernetes.apply(
            {
                "apiVersion": "gateway.networking.k8s.io/v1",
                "kind": "GatewayClass",
                "metadata": {"name": "istio"},
                "spec": {"controllerName": "istio.io/gateway-controller"},
            },
            {
                "apiVersion": "gateway.networking.k8s.io/v1",
                "kind": "Gateway",
                "metadata": {"name": name, "namespace": namespace},
                "spec": {"gatewayClassName": "istio", "listeners": [listener]},
            },
            {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": metadata,
                "spec": {"containers": [container]},
            },
            {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": metadata,
                "spec": {"selector": labels, "ports": [port], "externalIPs": [host]},
            },
        )

        def ready_pod():
            pods = kubernetes.pods(f"{GATEWAY_LABEL}={name}", namespace)
            return next((pod for pod in pods if has_condition(pod, "Ready")), None)

        pod = until(f"the gateway {name} runs", ready_pod, PATIENCE)
        return Gateway(f"{host}:80", f"{pod['status']['podIP']}:{ADMIN_PORT}")


def bootstrap(pod, istiod_host):
    """Returns the configuration with which the pod that has this metadata finds istiod."""
    namespace = pod["namespace"]
    name = f"{pod['name']}.{namespace}"
    http_options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
    istiod = {
        "name": "istiod",
        "load_assignment": assignment("istiod", [(istiod_host, XDS_PORT)]),
        "typed_extension_protocol_options": {
            http_options: {
                "@type": f"type.googleapis.com/{http_options}",
                "explicit_http_config": {"http2_protocol_options": {}},
            }
        },
    }
    from_istiod = {"ads": {}, "initial_fetch_timeout": "0s"}
    return {
        "node": {
            # Kubernetes replaces the variable.
            "id": f"router~$(POD_IP)~{name}~{namespace}.svc.cluster.local",
            "cluster": name,
            "metadata": {
                "NAMESPACE": namespace,
                "CLUSTER_ID": "Kubernetes",
                "LABELS": pod["labels"],
            },
        },
        "admin": {"address": socket_address("0.0.0.0", ADMIN_PORT)},
        "dynamic_resources": {
            "ads_config": {
                "api_type": "DELTA_GRPC",
                "grpc_services": [{"envoy_grpc": {"cluster_name": "istiod"}}],
            },
            "cds_config": from_istiod,
            "lds_config": from_istiod,
        },
        "static_resources": {"clusters": [istiod]},
    }


def envoy_arguments(config):
    """Istio's configuration has deprecated fields, and its own bootstrap allows them in this way."""
    allowed = {"envoy.features.enable_all_deprecated_features": True}
    runtime = {"layers": [{"name": "static", "static_layer": allowed}]}
    return [
        *("--config-yaml", json.dumps(config | {"layered_runtime": runtime})),
        *("--concurrency", "1", "--disable-hot-restart", "--log-level", "warning"),
    ]


class Gateway:
    """The addresses of a gateway's listener and of its admin port."""

    def __init__(self, address, admin):
        self.address = address
        self.admin = admin

    def send(self, body, path="/v1/chat/completions", headers=None):
        """Returns the response, with its body unread."""
        return web.send(self.address, path, body, EXPLAIN | (headers or {}))

    def configuration(self):
        """Returns what istiod has sent for the route to an InferencePool, or None while a part is missing."""

        def resources(kind):
            dump = json.loads(web.call(self.admin, f"/config_dump?resource={kind}"))
            return dump.get("configs", [])

        listeners = [
            each.get("active_state") for each in resources("dynamic_listeners")
        ]
        routes = [each["route_config"] for each in resources("dynamic_route_configs")]
        clusters = [each["cluster"] for each in resources("dynamic_active_clusters")]
        if not routes or "ExtProcPerRoute" not in json.dumps(routes):
            return None
        (route,) = routes[0]["virtual_hosts"][0]["routes"]
        ext_proc = route["typed_per_filter_config"]["envoy.filters.http.ext_proc"]
        picker = ext_proc["overrides"]["grpc_service"]["envoy_grpc"]["cluster_name"]
        by_name = {cluster["name"]: cluster for cluster in clusters}
        parts = {
            "listener": listeners and listeners[0] and listeners[0]["listener"],
            "routes": routes[0],
            "pool": by_name.get(route["route"]["cluster"]),
            "picker": by_name.get(picker),
        }
        if not all(parts.values()):
            return None
        return {name: normalize(part) for name, part in parts.items()}


def normalize(resource):
    """Removes the type of a dumped resource, which a static configuration must not have, and sorts its keys."""
    fields = {key: value for key, value in resource.items() if key != "@type"}
    return json.loads(json.dumps(fields, sort_keys=True))


def istiod_inputs(objects):
    """Returns the parts of the rendered chart from which istiod derives the pickers' cluster."""
    return {
        "ports": objects["Service", "kvindex-picker"]["spec"]["ports"],
        "destination_rule": objects["DestinationRule", "kvindex-picker"]["spec"],
    }


def apply_envoy_filter(cluster, envoy_filter):
    """Returns the cluster as istiod patches it. test_istiod.py compares the result with istiod's."""
    (patch,) = envoy_filter["spec"]["configPatches"]
    match = patch["match"]["cluster"]
    if cluster["name"] != f"outbound|{match['portNumber']}||{match['service']}":
        return cluster
    return cluster | patch["patch"]["value"]


class RecordedGateway(Gateway):
    """Envoy on loopback, with a configuration in the form of `Gateway.configuration`.

    Only the addresses change, and the routes and endpoints are inlined instead of fetched.
    """

    def __init__(self, configuration, pickers, engines):
        port = next(ports)
        admin_port = next(ports)
        super().__init__(f"127.0.0.1:{port}", f"127.0.0.1:{admin_port}")
        parts = copy.deepcopy(configuration)
        listener = parts["listener"]
        listener["address"] = socket_address("127.0.0.1", port)
        manager = listener["filter_chains"][0]["filters"][0]["typed_config"]
        del manager["rds"]
        manager["route_config"] = parts["routes"]
        clusters = [
            with_endpoints(parts["pool"], [(each.host, each.port) for each in engines]),
            with_endpoints(
                parts["picker"], [("127.0.0.1", each.port) for each in pickers]
            ),
        ]
        config = {
            "admin": {"address": socket_address("127.0.0.1", admin_port)},
            "static_resources": {"listeners": [listener], "clusters": clusters},
        }
        process = processes.start(f"envoy-{port}", ENVOY, *envoy_arguments(config))
        until("Envoy is ready", lambda: web.call(self.admin, "/ready"), process=process)


def with_endpoints(cluster, addresses):
    static = {
        "type": "STATIC",
        "load_assignment": assignment(cluster["name"], addresses),
    }
    return {
        key: value for key, value in cluster.items() if key != "eds_cluster_config"
    } | static
