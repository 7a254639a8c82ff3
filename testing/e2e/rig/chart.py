"""Renders the Helm chart, and reads what it has installed."""

import functools
import json

import yaml

from rig import ROOT, processes, tools

CHART = ROOT / "deploy/helm/kvindex"
HELM = tools.HELM / "bin/helm"
NAMESPACE = "ai-inference"
# The chart has no default selector. This is the one of the guide.
SELECTOR = "--set=config.discovery.pod_selector=app=vllm"


def template(*arguments, values=None, version="1.33", check=True, folder=CHART):
    """Runs `helm template` for a version of Kubernetes. `values` override the files among the arguments."""
    command = [
        HELM,
        "template",
        "kvindex",
        folder,
        "--namespace",
        NAMESPACE,
        "--kube-version",
        f"{version}.0",
    ]
    image = ["--set", "image.repository=registry.example/kvindex"]
    return processes.run(
        *command,
        *image,
        *arguments,
        "--values",
        "-",
        input=json.dumps(values or {}),
        check=check,
    )


def objects(text):
    """Returns the objects of a rendered chart by kind and name."""
    return {
        (item["kind"], item["metadata"]["name"]): item
        for item in yaml.safe_load_all(text)
        if item
    }


@functools.cache
def examples():
    """Returns the helm arguments of the defaults, of each file in `examples`, and of the variants that those describe."""
    files = {
        file.stem: ["--values", file] for file in sorted(CHART.glob("examples/*.yaml"))
    }
    for name in "dual-stack", "edge", "tls":
        files[name].append(SELECTOR)
    return {
        "default": [SELECTOR],
        **files,
        "routers": [
            *files["router"],
            "--set",
            "router.replicaCount=2,router.enginePorts={8000}",
        ],
        "istio": [*files["picker"], "--set", "picker.istio=true"],
        "existing-pool": [
            "--set",
            "picker.enabled=true,picker.inferencePool.name=llama",
            SELECTOR,
        ],
    }


@functools.cache
def rendered(example):
    """Returns the text that the chart renders for one of the `examples`."""
    return template(*examples()[example]).stdout


def node_config(example):
    """Returns the nodes' configuration file in one of the `examples`."""
    return objects(rendered(example))["ConfigMap", "kvindex"]["data"]["kvindex.toml"]


def node_pod(example):
    """Returns the spec of the pod that runs a node in one of the `examples`: its own, or the router's."""
    found = objects(rendered(example))
    workload = (
        found.get(("StatefulSet", "kvindex")) or found["Deployment", "kvindex-router"]
    )
    return workload["spec"]["template"]["spec"]


def node_variables(example):
    """Returns the environment of the first node in one of the `examples`."""
    return {
        item["name"]: item["value"].replace("$(POD_NAME)", "kvindex-0")
        for item in node_pod(example)["containers"][0]["env"]
        if item["name"] != "POD_NAME"
    }


def client_headers(kubernetes, namespace="default"):
    """Returns the HTTP header with the client token that an installation has generated."""
    token = kubernetes.secret("kvindex-client-token", namespace)["token"]
    return {"authorization": f"Bearer {token}"}
