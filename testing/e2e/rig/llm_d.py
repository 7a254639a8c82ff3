"""llm-d's endpoint picker with kvindex's plugin, built from integrations/llm-d, and llm-d's chart and CRDs."""

import json
import os
import shutil
import sys
from pathlib import Path

from rig import ROOT, TARGET, gateway, processes, tools, web
from rig.engines import MODEL
from rig.processes import ports, until

MODULE = ROOT / "integrations/llm-d"
PROGRAM = TARGET / "builds/llm-d/epp"
KVINDEX_PRODUCER = "kvindex-producer"
# With the settings of `deploy/release`, both share Go's build cache. The module's go.mod selects the compiler.
GO_ENV = {"CGO_ENABLED": 0, "GOFLAGS": "-trimpath", "GOTOOLCHAIN": "auto"}


def go(*arguments):
    """Runs the Go command in the module, and returns its output."""
    command = tools.GO / "bin/go", *arguments
    return processes.run(*command, env=GO_ENV, cwd=MODULE, timeout=2400).stdout.strip()


class Download:
    """Stands in the mark `needs`, because Go's modules must be downloaded before a test leaves the network."""

    def install(self):
        tools.GO.install()
        try:
            # Unlike `go mod download`, this fetches only the modules that have a package in use.
            go("list", "-deps", "-test", "./...")
        except AssertionError as error:
            raise tools.Unavailable(f"cannot download Go's modules: {error}") from None


class Build(Download):
    """Builds `PROGRAM`. The first build takes minutes."""

    is_built = False

    def install(self):
        if self.is_built:
            return
        super().install()
        print(f"building {PROGRAM}", file=sys.stderr)
        go("build", "-o", PROGRAM, "./cmd/epp")
        self.is_built = True


SOURCES = Download()
PICKER = Build()


def module_folder(name):
    return Path(go("list", "-m", "-f", "{{.Dir}}", name))


def crds():
    """Returns the folder with llm-d's CRDs. Needs `SOURCES`."""
    return module_folder("github.com/llm-d/llm-d-router") / "config/crd/bases"


def inference_pool_crd():
    """Returns the file with the CRD of InferencePool, in the version that llm-d uses. Needs `SOURCES`."""
    extension = module_folder("sigs.k8s.io/gateway-api-inference-extension")
    return (
        extension / "config/crd/bases/inference.networking.k8s.io_inferencepools.yaml"
    )


def gateway_chart():
    """Returns a copy of the chart llm-d-router-gateway with its dependency. Needs `SOURCES` and `tools.HELM`."""
    charts = processes.folder() / "llm-d-charts"
    source = module_folder("github.com/llm-d/llm-d-router") / "config/charts"
    shutil.copytree(source, charts)
    # Go's module cache is read-only.
    for folder, _, _ in os.walk(charts):
        os.chmod(folder, 0o755)
    chart = charts / "llm-d-router-gateway"
    processes.run(
        tools.HELM / "bin/helm", "dependency", "build", "--skip-refresh", chart
    )
    return chart


def plugin(kind, **parameters):
    """Returns an entry of `plugins` in an EndpointPickerConfig."""
    return {"type": kind, "parameters": parameters}


# The engines tokenize the requests.
TOKENS = plugin("token-producer", modelName=MODEL, vllm={"endpointDiscovery": {}})


def endpoint(address, **fields):
    """Returns an entry of the file from which a picker reads its engines."""
    host, port = address.split(":")
    return {"name": f"engine-{port}", "address": host, "port": port, **fields}


class Picker:
    """The picker as a plain process. `config` has the fields of an EndpointPickerConfig, without discovery."""

    uses_tls = False

    def __init__(self, config, endpoints, *flags):
        self.port = next(ports)
        metrics_port = next(ports)
        self.metrics = f"127.0.0.1:{metrics_port}"
        file = processes.folder() / f"endpoints-{self.port}.json"
        file.write_text(json.dumps({"endpoints": endpoints}))
        discovery = {"discovery": {"endpoints": {"pluginRef": "file-discovery"}}}
        config = config | {
            "apiVersion": "llm-d.ai/v1",
            "kind": "EndpointPickerConfig",
            "plugins": [*config["plugins"], plugin("file-discovery", path=str(file))],
            "dataLayer": config.get("dataLayer", {}) | discovery,
        }
        self.process = processes.start(
            f"llm-d-{self.port}",
            *(PROGRAM, "--config-text", json.dumps(config)),
            *("--grpc-port", self.port, "--metrics-port", metrics_port),
            *("--grpc-health-port", next(ports), "--health-checking"),
            *("--pool-name=pool", "--pool-namespace=pool"),
            *("--secure-serving=false", "--tracing=false"),
            *flags,
        )

    def wait_until_ready(self):
        def listens():
            return web.send(self.metrics, "/") and processes.listens(self.port)

        until("llm-d's picker listens", listens, process=self.process)
        return self

    def metric(self, name, **labels):
        return metric(web.call(self.metrics, "/metrics"), name, **labels)

    def predicted_tokens(self, producer):
        """Returns the tokens that a producer has expected in the caches of the chosen engines."""
        series = "llm_d_epp_prefix_predicted_cached_tokens_sum"
        return round(self.metric(series, plugin_type=producer))


def metric(text, name, **labels):
    """Returns the sum of the series that have this name and these labels."""
    pairs = [f'{label}="{value}"' for label, value in labels.items()]
    lines = (
        line for line in text.splitlines() if line.startswith((f"{name}{{", f"{name} "))
    )
    return sum(
        float(line.split()[-1]) for line in lines if all(pair in line for pair in pairs)
    )


class Envoy(gateway.Envoy):
    """The shipped configuration, with the one name of the health service that llm-d's picker and ours both have."""

    def _point_at(self, pickers, cluster):
        super()._point_at(pickers, cluster)
        check = cluster["health_checks"][0]["grpc_health_check"]
        check["service_name"] = "envoy.service.ext_proc.v3.ExternalProcessor"
