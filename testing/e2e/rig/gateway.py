"""Endpoint pickers, and a real Envoy in front of them."""

import json

import yaml

from rig import KVINDEX, ROOT, processes, tools, web
from rig.kubefake import Kubefake
from rig.processes import ports, until

ENVOY = tools.ENVOY / "envoy/_bin/envoy"
DESTINATION = "x-gateway-destination-endpoint"
# Flags of a picker whose picks do not depend on how busy the machine is.
PATIENT = ("--tokenize-timeout", 30_000, "--match-timeout", 30_000)


class InferencePool(Kubefake):
    """An API server with a pool of these engines, and with two pods that must not count."""

    def __init__(self, engines):
        self.engines = engines
        target_ports = [{"number": port} for port in {engine.port for engine in engines} or [8000]]
        spec = {"selector": {"matchLabels": {"app": "engine"}}, "targetPorts": target_ports}
        pods = {engine.host: pod(engine.host, {"app": "engine", **engine.labels}) for engine in engines}
        others = [pod("127.2.0.1", {"app": "other"}), pod("127.2.0.2", {"app": "engine"}, ready="False")]
        pool = {"kind": "InferencePool", "metadata": {"name": "pool"}, "spec": spec}
        super().__init__([pool, *pods.values(), *others])


def pod(ip, labels, ready="True"):
    return {
        "kind": "Pod",
        "metadata": {"name": ip, "labels": labels},
        "spec": {"containers": [{"name": "engine"}]},
        "status": {"podIP": ip, "conditions": [{"type": "Ready", "status": ready}]},
    }


class Picker:
    """`kvindex picker serve` for the engines of a pool, or without a pool for all workers of the node."""

    def __init__(self, node, *flags, pool=None):
        self.port, self.admin = next(ports), f"127.0.0.1:{next(ports)}"
        self.uses_tls = "--plaintext" not in flags
        flags = [*flags, "--server", node.address, "--listen", f"127.0.0.1:{self.port}", "--admin-listen", self.admin]
        if pool:
            flags += ["--inference-pool", "pool"]
        env = pool and {"KUBECONFIG": pool.kubeconfig}
        command = [KVINDEX, "picker", "serve", "--explain-headers", *flags]
        self.process = processes.start(f"picker-{self.port}", *command, env=env)
        if pool:
            self.wait("endpoints", len(pool.engines))

    def metric(self, series):
        return web.metric(self.admin, f"kvindex_picker_{series}")

    def wait(self, series, value):
        until(f"{series} is {value}", lambda: self.metric(series) == value, process=self.process)


# Sets the subset hint from a header: as a string, or as a list if the value has semicolons.
SUBSET_FILTER = """
function envoy_on_request(request)
  local subset = request:headers():get("x-subset")
  if subset and subset:find(";") then
    local list = {}
    for item in subset:gmatch("[^;]+") do table.insert(list, item) end
    subset = list
  end
  if subset then
    request:streamInfo():dynamicMetadata():set("envoy.lb.subset_hint", "x-gateway-destination-endpoint-subset", subset)
  end
end
"""


class Envoy:
    """Envoy with the shipped configuration, which connects to the address in a header.

    With `engines`, it selects one of these by metadata instead, as Istio does.
    """

    def __init__(self, pickers, engines=None, **filter_options):
        port, admin_port = next(ports), next(ports)
        self.address, self.admin = f"127.0.0.1:{port}", f"127.0.0.1:{admin_port}"
        config = yaml.safe_load((ROOT / "deploy/envoy/envoy.yaml").read_text())
        config["admin"] = {"address": socket_address("127.0.0.1", admin_port)}
        config["node"] = {"id": "envoy", "cluster": "gateway"}
        (listener,), clusters = config["static_resources"]["listeners"], config["static_resources"]["clusters"]
        listener["address"] = socket_address("127.0.0.1", port)
        manager = listener["filter_chains"][0]["filters"][0]["typed_config"]
        manager["http_filters"] = http_filters(*manager["http_filters"], bool(pickers), **filter_options)
        if engines is not None:
            clusters[0] = cluster_selected_by_metadata(engines)
        self._point_at(pickers, clusters[1])
        flags = ["--concurrency", 1, "--disable-hot-restart", "--log-level", "error"]
        self.process = processes.start(f"envoy-{port}", ENVOY, "--config-yaml", json.dumps(config), *flags)
        self.wait_for_pickers(len(pickers))

    def _point_at(self, pickers, cluster):
        cluster["load_assignment"] = assignment("picker", [("127.0.0.1", picker.port) for picker in pickers])
        if any(picker.uses_tls for picker in pickers):
            cluster["transport_socket"] = extension("transport_sockets.tls.v3.UpstreamTlsContext")

    def wait_for_pickers(self, number):
        def is_healthy():
            web.call(self.admin, "/ready")
            return f"picker.membership_healthy: {number}\n" in web.call(self.admin, "/stats?filter=membership")

        until(f"Envoy has {number} healthy pickers", is_healthy, process=self.process)

    def send(self, body, path="/v1/chat/completions", headers=None):
        """Returns the response, with the picker's explanation in its headers and its body unread."""
        return web.send(self.address, path, body, {"x-kvindex-explain": "1", **(headers or {})})


def http_filters(remove_destination, ext_proc, router, has_pickers, fail_open=False, response_body=True, subsets=False):
    """Adapts the shipped filters. The first is left out unless it is needed, so that forged headers reach a picker."""
    filters = []
    if subsets:
        filters.append(extension("filters.http.lua.v3.Lua", default_source_code={"inline_string": SUBSET_FILTER}))
    if fail_open:
        filters.append(remove_destination)
    if has_pickers:
        filters.append(ext_proc)
    ext_proc["typed_config"]["failure_mode_allow"] = fail_open
    if not response_body:
        ext_proc["typed_config"]["processing_mode"] |= {"response_body_mode": "NONE", "response_trailer_mode": "SKIP"}
    return [*filters, router]


def cluster_selected_by_metadata(engines):
    def policy(name, **fields):
        return {"policies": [{"typed_extension_config": extension(f"load_balancing_policies.{name}", **fields)}]}

    def metadata(name):
        return {"key": "envoy.lb", "path": [{"key": name}]}

    return {
        "name": "engines",
        "load_assignment": assignment("engines", [(engine.host, engine.port) for engine in engines]),
        "load_balancing_policy": policy(
            "override_host.v3.OverrideHost",
            override_host_sources=[{"metadata": metadata(DESTINATION)}],
            selected_host_key=metadata(f"{DESTINATION}-served"),
            fallback_policy=policy("round_robin.v3.RoundRobin"),
        ),
    }


def extension(name, **fields):
    return {"name": name, "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.{name}", **fields}}


def socket_address(host, port):
    return {"socket_address": {"address": host, "port_value": port}}


def assignment(name, addresses):
    endpoints = [{"endpoint": {"address": socket_address(*address)}} for address in addresses]
    return {"cluster_name": name, "endpoints": [{"lb_endpoints": endpoints}]}
