"""Grows the chart's cluster from one node to five voters on real Kubernetes, by the steps of docs/operate/kubernetes.md."""

import json

import pytest

from rig import ROOT, release, tools
from rig.chart import CHART, HELM, SELECTOR
from rig.kubernetes import PATIENCE, Kubernetes
from rig.processes import until


def documented(text):
    assert f"`{text}`" in (ROOT / "docs/operate/kubernetes.md").read_text()
    return text


@pytest.mark.needs(tools.KUBERNETES, *release.TOOLS)
def test_one_node_grows_to_three_and_five_voters(release_files):
    kubernetes = Kubernetes()
    kubernetes.add_node()
    kubernetes.add_volumes(5)
    (image,) = release_files.glob(f"kvindex-*-image-{release.ARCH}.tar")
    kubernetes.import_image(image)
    timeout = f"--timeout={PATIENCE}s"

    def in_pod(command):
        return kubernetes.kubectl("exec", "kvindex-0", "--", *command.split())

    def upgrade(values):
        kubernetes.run_client(
            HELM, "upgrade", "kvindex", CHART, "--reuse-values", "--set", values
        )

    def wait_for_rollout():
        kubernetes.kubectl("rollout", "status", "statefulset/kvindex", timeout)

    def voters():
        nodes = json.loads(in_pod("kvindex cluster status -o json"))["nodes"]
        return sum(node["voter"] for node in nodes)

    values = [
        "--values",
        CHART / "examples/edge.yaml",
        "--set",
        "image.repository=kvindex",
        SELECTOR,
    ]
    kubernetes.run_client(HELM, "install", "kvindex", CHART, *values, "--wait", timeout)
    in_pod("kvindex register survivor --model m")

    upgrade(documented("cluster.enabled=true,replicaCount=3"))
    kubernetes.kubectl(*documented("kubectl delete pod kvindex-0").split()[1:])
    wait_for_rollout()
    until("three nodes vote", lambda: voters() == 3)

    upgrade(documented("replicaCount=5,cluster.size=5"))
    wait_for_rollout()
    for node in 4, 5:
        in_pod(documented(f"kvindex cluster promote {node}") + " --yes")
    assert voters() == 5
    assert "survivor" in in_pod("kvindex workers")
