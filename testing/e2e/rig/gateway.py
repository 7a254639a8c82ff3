"""The router, endpoint pickers, and a real Envoy in front of them."""

import json

import yaml

from rig import KVINDEX, ROOT, processes, tools, web
from rig.kubefake import Kubefake
from rig.processes import ports, until

ENVOY = tools.ENVOY / "envoy/_bin/envoy"
DESTINATION = "x-gateway-destination-endpoint"
# The rig's Envoy adds this response header: microseconds from a request's first byte until the engine has its last.
FORWARD_TIME = "x-forward-microseconds"
EXPLAIN = {"x-kvindex-explain": "1"}
# Flags of a picker or router whose picks do not depend on how busy the machine is.
PATIENT = ("--tokenize-timeout", "30s", "--match-timeout", "30s")
# Flags for engines with a token for each byte, whose prompts have many tokens in little text.
BYTE_TOKENS = ("--short-prompt", "128B")


class InferencePool(Kubefake):
    """An API server with a pool of these engines, and with two pods and an objective that must not count."""

    def __init__(self, engines):
        self.engines = engines
        target_ports = [
            {"number": port} for port in {engine.port for engine in engines} or [8000]
        ]
        spec = {
            "selector": {"matchLabels": {"app": "engine"}},
            "targetPorts": target_ports,
        }
        pods = {
            engine.host: pod(engine.host, {"app": "engine", **engine.labels})
            for engine in engines
        }
        others = [
            pod("127.2.0.1", {"app": "other"}),
            pod("127.2.0.2", {"app": "engine"}, ready="False"),
        ]
        pool = {"kind": "InferencePool", "metadata": {"name": "pool"}, "spec": spec}
        objectives = [
            objective("nightly", -5, pool="pool"),
            objective("foreign", -5, pool="other"),
        ]
        super().__init__([pool, *pods.values(), *others, *objectives])


def objective(name, priority, pool):
    return {
        "kind": "InferenceObjective",
        "metadata": {"name": name},
        "spec": {"priority": priority, "poolRef": {"name": pool}},
    }


def pod(ip, labels, ready="True"):
    return {
        "kind": "Pod",
        "metadata": {"name": ip, "labels": labels},
        "spec": {"containers": [{"name": "engine"}]},
        "status": {"podIP": ip, "conditions": [{"type": "Ready", "status": ready}]},
    }


class Front:
    """A picker or a router."""

    def metric(self, series):
        return web.metric(self.admin, f"kvindex_{self.kind}_{series}")

    def wait(self, series, value):
        until(
            f"{series} is {value}",
            lambda: self.metric(series) == value,
            process=self.process,
        )


class Picker(Front):
    """`kvindex picker serve` for the engines of a pool, or without a pool for all workers of the node."""

    kind = "picker"

    def __init__(self, node, *flags, pool=None):
        self.port = next(ports)
        self.admin = f"127.0.0.1:{next(ports)}"
        self.uses_tls = "--plaintext" not in flags
        flags = [
            *flags,
            "--server",
            node.address,
            "--listen",
            f"127.0.0.1:{self.port}",
            "--admin-listen",
            self.admin,
        ]
        if pool:
            flags += ["--inference-pool", "pool"]
        env = pool and {"KUBECONFIG": pool.kubeconfig}
        command = [KVINDEX, "picker", "serve", "--explain-headers", *flags]
        self.process = processes.start(f"picker-{self.port}", *command, env=env)
        if pool:
            self.wait("endpoints", len(pool.engines))


class Router(Front):
    """`kvindex router` for all workers of the node."""

    kind = "router"

    def __init__(self, node, *flags, explains=True, runs_node=False):
        port = next(ports)
        self.address = f"127.0.0.1:{port}"
        self.admin = f"127.0.0.1:{next(ports)}"
        flags = [
            *flags,
            "--node-listen" if runs_node else "--server",
            node.address,
            "--listen",
            self.address,
            "--admin-listen",
            self.admin,
        ]
        if explains:
            flags.append("--explain-headers")
        self.process = processes.start(f"router-{port}", KVINDEX, "router", *flags)


class Fronts:
    """Both ways to the node's engines: a router, and a picker behind the shipped Envoy."""

    def __init__(self, node, engines, *flags):
        self.picker = Picker(node, "--plaintext", "--fallbacks", 2, *flags)
        self.router = Router(node, *flags)
        self.envoy = Envoy([self.picker], engines)
        self.addresses = {"picker": self.envoy.address, "router": self.router.address}
        self.wait("indexed_endpoints", len(engines))

    def send(self, front, path, body, **options):
        """Returns the response of `picker` or `router`, with the explanation in its headers and its body unread."""
        return web.send(self.addresses[front], path, body, EXPLAIN, **options)

    def metric(self, series):
        return {
            front.kind: front.metric(series) for front in (self.picker, self.router)
        }

    def wait(self, series, value):
        for front in self.picker, self.router:
            front.wait(series, value)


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

CLUSTER_SELECTED_BY_HEADER = {
    "name": "engines",
    "type": "ORIGINAL_DST",
    "lb_policy": "CLUSTER_PROVIDED",
    "original_dst_lb_config": {
        "use_http_header": True,
        "http_header_name": DESTINATION,
    },
}


class Envoy:
    """Envoy with the shipped configuration, for these engines.

    Without `engines`, it connects to the address in the picker's header instead, as llm-d's own Envoy does.
    """

    def __init__(self, pickers, engines=None, **filter_options):
        port = next(ports)
        admin_port = next(ports)
        self.address = f"127.0.0.1:{port}"
        self.admin = f"127.0.0.1:{admin_port}"
        config = yaml.safe_load((ROOT / "deploy/envoy/envoy.yaml").read_text())
        config["admin"] = {"address": socket_address("127.0.0.1", admin_port)}
        config["node"] = {"id": "envoy", "cluster": "gateway"}
        (listener,) = config["static_resources"]["listeners"]
        clusters = config["static_resources"]["clusters"]
        listener["address"] = socket_address("127.0.0.1", port)
        manager = listener["filter_chains"][0]["filters"][0]["typed_config"]
        manager["http_filters"] = http_filters(
            *manager["http_filters"], has_pickers=bool(pickers), **filter_options
        )
        forward_time = {
            "key": FORWARD_TIME,
            "value": "%COMMON_DURATION(DS_RX_BEG:US_TX_END:us)%",
        }
        manager["route_config"]["response_headers_to_add"] = [{"header": forward_time}]
        if engines is None:
            clusters[0] = CLUSTER_SELECTED_BY_HEADER
        else:
            clusters[0]["load_assignment"] = assignment(
                "engines", [(engine.host, engine.port) for engine in engines]
            )
        self._point_at(pickers, clusters[1])
        flags = ["--concurrency", 1, "--disable-hot-restart", "--log-level", "error"]
        self.process = processes.start(
            f"envoy-{port}", ENVOY, "--config-yaml", json.dumps(config), *flags
        )
        self.wait_for_pickers(len(pickers))

    def _point_at(self, pickers, cluster):
        cluster["load_assignment"] = assignment(
            "picker", [("127.0.0.1", picker.port) for picker in pickers]
        )
        if any(picker.uses_tls for picker in pickers):
            cluster["transport_socket"] = extension(
                "transport_sockets.tls.v3.UpstreamTlsContext"
            )

    def wait_for_pickers(self, number):
        def is_healthy():
            web.call(self.admin, "/ready")
            return f"picker.membership_healthy: {number}\n" in web.call(
                self.admin, "/stats?filter=membership"
            )

        until(f"Envoy has {number} healthy pickers", is_healthy, process=self.process)

    def send(self, body, path="/v1/chat/completions", headers=None):
        """Returns the response, with the picker's explanation in its headers and its body unread."""
        return web.send(self.address, path, body, EXPLAIN | (headers or {}))


def http_filters(
    ext_proc,
    limit_retries,
    router,
    *,
    has_pickers,
    fail_open=False,
    response_body=True,
    response_trailers=True,
    subsets=False,
):
    """Adapts the shipped filters."""
    filters = []
    if subsets:
        filters.append(
            extension(
                "filters.http.lua.v3.Lua",
                default_source_code={"inline_string": SUBSET_FILTER},
            )
        )
    if has_pickers:
        filters += [ext_proc, limit_retries]
    ext_proc["typed_config"]["failure_mode_allow"] = fail_open
    if not response_body:
        ext_proc["typed_config"]["processing_mode"]["response_body_mode"] = "NONE"
    if not response_trailers:
        ext_proc["typed_config"]["processing_mode"]["response_trailer_mode"] = "SKIP"
    return [*filters, router]


def extension(name, **fields):
    return {
        "name": name,
        "typed_config": {
            "@type": f"type.googleapis.com/envoy.extensions.{name}",
            **fields,
        },
    }


def socket_address(host, port):
    return {"socket_address": {"address": host, "port_value": port}}


def assignment(name, addresses):
    endpoints = [
        {"endpoint": {"address": socket_address(*address)}} for address in addresses
    ]
    return {"cluster_name": name, "endpoints": [{"lb_endpoints": endpoints}]}
