"""A real Kubernetes cluster in a sandbox: the control plane, and one node that runs pods with containerd.

There are no cgroups, so limits are not enforced. The network plugin does not enforce NetworkPolicies.
"""

import base64
import hashlib
import io
import json
import os
import secrets
import ssl
import tarfile
import urllib.request
from pathlib import Path

from rig import processes, release, sandbox, tools
from rig.processes import until

SERVICE_NETWORK = "10.96.0.0/24"
API_SERVICE_ADDRESS = "10.96.0.1"
POD_NETWORK = "10.244.0.0/24"
# What is left of two cores. The system pods of kubeadm, kind and minikube request most of the other one.
CORES_FOR_PODS = 1
# Paths in the sandbox.
CONFIG = "/run/config"
KUBECONFIG = f"{CONFIG}/kubeconfig"
CERTIFICATE = f"{CONFIG}/api.crt"
KEY = f"{CONFIG}/api.key"
PAUSE_IMAGE = "localhost/pause:1"
# Time limit for anything on a starved machine, in seconds.
PATIENCE = 300


class Kubernetes:
    """The control plane: etcd, the API server and the controllers. Pods run only after `add_node`."""

    def __init__(self, *api_server_flags):
        self._config = processes.folder() / "config"
        pod_logs = processes.folder() / "pods"
        for folder in self._config, pod_logs:
            folder.mkdir()
            os.chown(folder, sandbox.ROOT_ID, sandbox.ROOT_ID)
        self.sandbox = sandbox.Sandbox(
            {CONFIG: self._config, "/var/log/pods": pod_logs}
        )
        self.kubeconfig = self._config / "kubeconfig"
        self._server = f"https://{self.sandbox.address}:6443"
        self._token = secrets.token_hex()
        self._write_credentials()
        self._start_api_server(api_server_flags)
        self._start_controllers()

    def add_node(self):
        """Starts the scheduler, DNS and the node's programs. Returns when pods can run."""
        self.sandbox.route(POD_NETWORK)
        self.sandbox.start(
            "kube-scheduler",
            f"--kubeconfig={KUBECONFIG}",
            "--leader-elect=false",
            "--secure-port=0",
        )
        self._start_service_network()
        self._start_containerd()
        kubelet = self._start_kubelet()
        until("the node accepts pods", self._node_accepts_pods, PATIENCE, kubelet)

    def get(self, path):
        """Returns an object or a list. Much cheaper than kubectl, so conditions can poll it."""
        request = urllib.request.Request(
            self._server + path, headers={"authorization": f"Bearer {self._token}"}
        )
        with self._https.open(request, timeout=PATIENCE) as response:
            return json.load(response)

    def ready_addresses(self, service, namespace="default"):
        """Returns the addresses of the ready endpoints of a Service."""
        slices = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        items = self.get(
            f"{slices}?labelSelector=kubernetes.io/service-name={service}"
        )["items"]
        endpoints = [endpoint for item in items for endpoint in item["endpoints"] or []]
        return sorted(
            endpoint["addresses"][0]
            for endpoint in endpoints
            if endpoint["conditions"]["ready"]
        )

    def pods(self, selector, namespace="default"):
        """Returns the pods with these labels, including those that are starting or terminating."""
        path = f"/api/v1/namespaces/{namespace}/pods?labelSelector={selector}"
        return self.get(path)["items"]

    def secret(self, name, namespace="default"):
        """Returns the texts of a Secret by their keys."""
        data = self.get(f"/api/v1/namespaces/{namespace}/secrets/{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def add_namespace(self, name):
        """Returns when the namespace can have pods."""
        self.apply(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}
        )
        account = f"/api/v1/namespaces/{name}/serviceaccounts/default"
        until(f"{name} has its service account", lambda: self.get(account), PATIENCE)

    def kubectl(self, *arguments, **options):
        return self.run_client(tools.KUBERNETES / "bin/kubectl", *arguments, **options)

    def run_client(self, *command, env=None, **options):
        """Runs a program that reads KUBECONFIG, and returns its output. Its caches stay out of the user's home."""
        env = {"KUBECONFIG": self.kubeconfig, "HOME": self._config} | (env or {})
        return processes.run(*command, env=env, **options).stdout

    def apply(self, *objects):
        self.kubectl(
            "apply",
            "--filename=-",
            input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}),
        )

    def import_image(self, path):
        """Loads an archive in the format of `docker save`."""
        with path.open("rb") as archive:
            self._ctr(
                "images",
                "import",
                "--snapshotter=native",
                "-",
                stdin=archive,
                input=None,
            )

    def add_image(self, name, files, entrypoint):
        """Builds and loads an image. The arguments are those of `write_image`."""
        path = self._config / "image.tar"
        write_image(path, name, files, entrypoint)
        self.import_image(path)
        path.unlink()

    def signal(self, pod, name):
        """Sends a signal, such as KILL, to the first container of a pod."""
        container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix(
            "containerd://"
        )
        self._ctr("tasks", "kill", f"--signal={name}", container)

    def add_volumes(self, count):
        """Creates local volumes for claims without a storage class."""
        for name in (f"volume-{number}" for number in range(count)):
            path = f"/var/lib/{name}"
            self.sandbox.run("mkdir", path)
            on_node = {
                "key": "kubernetes.io/hostname",
                "operator": "In",
                "values": [sandbox.HOST_NAME],
            }
            spec = {
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "100Gi"},
                "local": {"path": path},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}
                },
            }
            self.apply(
                {
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": name},
                    "spec": spec,
                }
            )

    def _write(self, name, content):
        """Writes a configuration file, and returns its path in the sandbox."""
        (self._config / name).write_text(
            content if isinstance(content, str) else json.dumps(content, indent=2)
        )
        os.chown(self._config / name, sandbox.ROOT_ID, sandbox.ROOT_ID)
        return f"{CONFIG}/{name}"

    def _write_credentials(self):
        """One key serves TLS and signs the tokens of service accounts. All system programs are administrators."""
        settings = self._write("openssl.cnf", "")
        names = f"subjectAltName=IP:{self.sandbox.address},IP:{API_SERVICE_ADDRESS}"
        request = [
            "req",
            "-config",
            settings,
            "-x509",
            "-subj",
            "/CN=kubernetes",
            "-addext",
            names,
        ]
        self.sandbox.run(
            "openssl",
            *request,
            "-newkey",
            "rsa:2048",
            "-noenc",
            "-keyout",
            KEY,
            "-out",
            CERTIFICATE,
        )
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [
                {
                    "name": "test",
                    "cluster": {
                        "server": self._server,
                        "certificate-authority": "api.crt",
                    },
                }
            ],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [
                {"name": "test", "context": {"cluster": "test", "user": "admin"}}
            ],
            "current-context": "test",
        }
        self._write("kubeconfig", kubeconfig)
        trust = ssl.create_default_context(cafile=self._config / "api.crt")
        no_proxy = urllib.request.ProxyHandler({})
        self._https = urllib.request.build_opener(
            no_proxy, urllib.request.HTTPSHandler(context=trust)
        )

    def _start_api_server(self, flags):
        self.sandbox.start("etcd", "--data-dir=/var/lib/etcd")
        tokens = self._write(
            "tokens.csv", f"{self._token},admin,admin,system:masters\n"
        )
        server = self.sandbox.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={self.sandbox.address}",
            f"--service-cluster-ip-range={SERVICE_NETWORK}",
            f"--tls-cert-file={CERTIFICATE}",
            f"--tls-private-key-file={KEY}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={KEY}",
            f"--service-account-signing-key-file={KEY}",
            # The estimate needs a newer etcd than conda-forge has, and would fill the log with errors.
            "--feature-gates=SizeBasedListCostEstimate=false",
            "--kubelet-preferred-address-types=InternalIP",
            *flags,
        )
        service = "/api/v1/namespaces/default/services/kubernetes"
        until("the API server is ready", lambda: self.get(service), PATIENCE, server)

    def _start_controllers(self):
        controllers = self.sandbox.start(
            "kube-controller-manager",
            f"--kubeconfig={KUBECONFIG}",
            "--leader-elect=false",
            "--secure-port=0",
            f"--root-ca-file={CERTIFICATE}",
            f"--service-account-private-key-file={KEY}",
            "--flex-volume-plugin-dir=/var/lib/volume-plugins",
        )
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        until("the controllers run", lambda: self.get(account), PATIENCE, controllers)

    def _start_service_network(self):
        self.sandbox.start(
            "kube-proxy",
            f"--kubeconfig={KUBECONFIG}",
            "--proxy-mode=nftables",
            f"--cluster-cidr={POD_NETWORK}",
            # Zero leaves these settings alone. Only the host's root may change them.
            "--conntrack-max-per-core=0",
            "--conntrack-tcp-timeout-established=0",
            "--conntrack-tcp-timeout-close-wait=0",
            "--oom-score-adj=0",
        )
        # Names of the cluster are not cached, as in kubeadm's configuration.
        corefile = f". {{\n  kubernetes cluster.local {{\n    kubeconfig {KUBECONFIG} test\n  }}\n}}\n"
        self.sandbox.start("coredns", "-conf", self._write("Corefile", corefile))

    def _start_containerd(self):
        addresses = {
            "type": "host-local",
            "subnet": POD_NETWORK,
            "routes": [{"dst": "0.0.0.0/0"}],
        }
        network = {
            "cniVersion": "1.0.0",
            "name": "pods",
            "plugins": [{"type": "ptp", "ipam": addresses}],
        }
        self._write("pods.conflist", network)
        containerd = self.sandbox.start(
            "containerd", "--config", self._write("containerd.toml", CONTAINERD)
        )
        until(
            "containerd runs",
            lambda: self._ctr("version", check=False).returncode == 0,
            PATIENCE,
            containerd,
        )
        # The container that holds a pod's namespaces.
        busybox = tools.KUBERNETES / "bin/busybox"
        self.add_image(PAUSE_IMAGE, {"sleep": busybox}, ["/sleep", "365d"])

    def _ctr(self, *arguments, **options):
        return self.sandbox.run("ctr", "--namespace=k8s.io", *arguments, **options)

    def _start_kubelet(self):
        settings = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {
                "anonymous": {"enabled": True},
                "webhook": {"enabled": False},
            },
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [self.sandbox.address],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "systemReserved": {"cpu": str(os.cpu_count() - CORES_FOR_PODS)},
            # The sandbox has no cgroups, no iptables and no write access to /usr.
            "featureGates": {"KubeletInUserNamespace": True},
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "makeIPTablesUtilChains": False,
            "volumePluginDir": "/var/lib/volume-plugins",
            # The host's swap, disks and free memory must not stop the kubelet or evict pods.
            "failSwapOn": False,
            "localStorageCapacityIsolation": False,
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {"memory.available": "0%"},
        }
        flags = [f"--kubeconfig={KUBECONFIG}", f"--node-ip={self.sandbox.address}"]
        return self.sandbox.start(
            "kubelet", *flags, "--config", self._write("kubelet.yaml", settings)
        )

    def _node_accepts_pods(self):
        node = self.get(f"/api/v1/nodes/{sandbox.HOST_NAME}")
        return has_condition(node, "Ready") and not node["spec"].get("taints")


CONTAINERD = f"""
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
cni.bin_dir = "{sandbox.TOOLS}/usr/lib/cni"
cni.conf_dir = "{CONFIG}"
# Copies files. Whether overlayfs works in a user namespace depends on the kernel and the file system.
containerd.snapshotter = "native"
"""


def has_condition(item, kind):
    conditions = item.get("status", {}).get("conditions") or []
    return any(
        condition["type"] == kind and condition["status"] == "True"
        for condition in conditions
    )


def write_image(path, name, files, entrypoint):
    """Writes an image with one layer, in the format of `docker save`. `files` maps paths inside to paths outside."""
    layer = tar(
        {inside: Path(outside).read_bytes() for inside, outside in files.items()}
    )
    config = {
        "architecture": release.ARCH,
        "os": "linux",
        "rootfs": {
            "type": "layers",
            "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"],
        },
        "config": {"Entrypoint": entrypoint},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    documents = {
        "manifest.json": json.dumps(manifest).encode(),
        "config.json": json.dumps(config).encode(),
    }
    path.write_bytes(tar(documents | {"layer.tar": layer}))


def tar(files):
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
    return data.getvalue()
