"""Renders the Helm chart."""

import json

import yaml

from rig import ROOT, processes, tools

CHART = ROOT / "deploy/helm/kvindex"
HELM = tools.HELM / "bin/helm"
NAMESPACE = "ai-inference"


def template(*arguments, values=None, version="1.33", check=True):
    """Runs `helm template` for a version of Kubernetes. `values` override the files among the arguments."""
    command = [HELM, "template", "kvindex", CHART, "--namespace", NAMESPACE, "--kube-version", f"{version}.0"]
    image = ["--set", "image.repository=registry.example/kvindex"]
    return processes.run(*command, *image, *arguments, "--values", "-", input=json.dumps(values or {}), check=check)


def objects(text):
    """Returns the objects of a rendered chart by kind and name."""
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(text) if item}
