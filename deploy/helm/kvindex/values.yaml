# All values of the chart with their defaults. values.schema.json rejects unknown values.
# The keys under `config` are described in docs/reference/settings.md.

nameOverride: ""
fullnameOverride: ""

image:
  repository: ""     # required, such as registry.example/kvindex
  tag: ""            # default: the chart's appVersion
  digest: ""         # sha256:...; takes precedence over tag
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Labels of all objects and pods.
commonLabels: {}

# The cluster's DNS domain. Only Istio's objects need it, because they name the pickers' Service in full.
clusterDomain: cluster.local

# The router, an OpenAI-compatible endpoint in front of the engines: see README.md.
router:
  enabled: false
  # A single router has its embedded node, and the chart creates no other pod. Several routers share the nodes below.
  replicaCount: 1
  service:
    type: ClusterIP
    port: 8080
    annotations: {}
  enginePorts: []           # HTTP ports of the engines and their proxies, for the NetworkPolicies; default: any
  drainSeconds: 600         # maximum time for open responses when a router stops
  tlsSecretName: ""         # tls.crt and tls.key for clients; default: no TLS
  # These mean the same as for the picker.
  engineCASecretName: ""
  engineServerName: ""
  tokenSecretName: ""
  clientCertSecretName: ""
  pulls: true
  extraArgs: []             # flags of `kvindex router`
  # With an embedded node, the index may take about 0.7 GiB of this limit (docs/operate/sizing.md).
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 2Gi}

# Keys of InferNex's cache-indexer chart, for existing values files.
app:
  serviceDiscovery:
    labelSelector: ""      # a=b,c=d; sets both selectors under config, which must then be omitted
    refreshInterval: ""    # seconds, or a duration such as 30s; sets config.discovery.resync

# Number of nodes. Each node holds the whole index and can answer all queries.
replicaCount: 3

cluster:
  enabled: true     # false: a single node without a peer port
  size: 3           # number of voters, all needed to create the cluster; other replicas only answer queries

# Sections and keys of the node's configuration, written to kvindex.toml. The chart sets addresses, directories and file
# names itself and rejects them here.
config:
  server:
    log_format: json
  discovery:
    source: kubernetes
    # The selected pods get prompts, so there is no default. Required, unless service_selector is set, the chart creates
    # the picker's pool, or the source is "off".
    # pod_selector: app=vllm

# Static workers, written as [[workers]]: engines outside the cluster, or all engines if config.discovery.source is "off".
staticWorkers: []

engines:
  # For engines with --api-key: a Secret whose key `key` has it. A changed Secret needs no restart.
  keySecretName: ""

# Mooncake stores that engines share, written as [[pools]]: see docs/engines/mooncake-pools.md and examples/infernex.yaml.
pools: []

# The endpoint picker for a Gateway API gateway: see docs/router/picker.md.
picker:
  enabled: false
  replicaCount: 2
  inferencePool:
    name: ""                # in the release's namespace
    selector: {}            # labels of the engines' pods; if set, the chart creates the pool, and discovers only these
    targetPorts: [8000]
    # With FailOpen and no picker, clients can name a source of KV. Do not use it with peer tiers or P/D connectors.
    failureMode: FailClose
  gateways: []              # parentRefs; if set, the chart creates an HTTPRoute to the pool
  # The requests that this route takes, as in an HTTPRoute. Each further model behind one Gateway needs its own.
  route:
    hostnames: []
    matches:
      - path: {type: PathPrefix, value: /v1}
  # The namespaces of the gateways' pods, in addition to those of `gateways`. If neither names one: the release's.
  gatewayNamespaces: []
  # Creates a DestinationRule, and an EnvoyFilter in each of these namespaces. Without them, every request through an
  # Istio gateway gets status 500. auto: if the cluster has Istio's CRDs, which `helm template` cannot see; true; false.
  istio: auto
  drainSeconds: 600         # maximum time for open responses when a picker stops
  tlsSecretName: ""         # tls.crt and tls.key for gateways; default: self-signed
  # For the picker's own calls to engines, which then all use TLS: see docs/router/production.md, "TLS".
  engineCASecretName: ""    # ca.crt; default: any certificate is accepted
  engineServerName: ""      # name in all engines' certificates; default: each pod's IP address
  # For calls to the index. If it uses TLS, its secret must also contain ca.crt.
  tokenSecretName: ""       # with access.secretName. Key: token, with the rights read and schedule
  clientCertSecretName: ""  # tls.crt and tls.key
  pulls: true               # engines with a peer tier pull prefixes from each other: see docs/router/kv-transfer.md
  extraArgs: []             # flags of `kvindex picker serve`
  resources:
    requests: {cpu: 500m, memory: 512Mi}
    limits: {memory: 2Gi}

service:
  name: ""                  # default: the full name of the release
  type: ClusterIP
  port: 9590
  ipFamilyPolicy: PreferDualStack
  ipFamilies: []
  annotations: {}
  # A second Service with the name and port that InferNex's router uses.
  alias:
    enabled: false
    name: cache-indexer-service
    port: 8080

# The port of /metrics and of the kubelet's probes. It still answers when the public port is overloaded.
metrics:
  port: 9592

tls:
  # Secrets of type kubernetes.io/tls (tls.crt, tls.key). Nodes reload changed files.
  public:
    secretName: ""
    clientCASecretName: ""  # ca.crt: the CA of client certificates
    clientAuth: require     # require or optional; needs clientCASecretName
  peer:
    # Mutual TLS between the nodes. With false, any pod that reaches their peer port can join the cluster.
    # All nodes must stop before this changes: see docs/operate/kubernetes.md#switch-tls-between-nodes-on.
    enabled: true
    secretName: ""          # tls.crt, tls.key, ca.crt; default: a generated certificate that needs no renewal
  # Lets cert-manager create and renew both secrets.
  certManager:
    enabled: false
    issuerRef: {}
    duration: 2160h
    renewBefore: 720h

# Bearer tokens: see docs/operate/kubernetes.md#tls-and-tokens.
access:
  # With false, every client that can reach the nodes may query them, and changes are accepted only inside a node's pod
  # (kubectl exec, kubectl port-forward). The callers of dialects need that, because they send no token.
  tokens: true
  # A Secret with your own access file (docs/operate/security.md). Default: a generated token for clients, in the Secret
  # FULLNAME-client-token, and another for commands in the nodes' pods.
  secretName: ""
  key: access.toml

# The Job that creates the generated tokens and the peers' certificate, unless they exist.
secretsJob:
  # An existing account, required if rbac.create or serviceAccount.create is false. Default: the chart creates one.
  serviceAccountName: ""

rbac:
  create: true
serviceAccount:
  create: true
  name: ""
  annotations: {}

persistence:
  enabled: true             # false: see docs/operate/kubernetes.md, "Without volumes"
  storageClass: ""          # "": the cluster's default. A local disk is recommended
  size: 10Gi                # to change it after installation see docs/operate/kubernetes.md, "Larger volumes"
  whenDeleted: Retain       # Retain or Delete: what happens to the volumes when the release is uninstalled

podDisruptionBudget:
  enabled: true

networkPolicy:
  enabled: true
  # Allowed clients of the nodes and of a router with a ClusterIP: a list of NetworkPolicyPeer.
  # Default: every pod of the namespace.
  clients:
    - podSelector: {}
  # The gateways' pods, which may call the pickers. Default: every pod of the namespace.
  # The namespaces of picker.gateways and picker.gatewayNamespaces are added.
  gateways:
    - podSelector: {}
  # The peers that may scrape /metrics; needed for a ServiceMonitor. Only these can reach the admin ports.
  monitoring: []
  # The ports of engines that nodes may call, in addition to those of the router and of the picker's pool.
  # Data-parallel rank n publishes, replays and serves snapshots at the first port plus n.
  enginePorts:
    - {from: 5557, to: 5620}
    - {from: 6557, to: 6620}
    - {from: 8000, to: 8000}      # vLLM's API: the node asks what the engine serves, and has prompts rendered
    - {from: 30000, to: 30000}    # the same for SGLang
    - {from: 8998, to: 8998}      # Mooncake's bootstrap server: the node asks for a prefill engine's id
    - {from: 9003, to: 9003}      # a pool's master
  # Addresses of engines outside of the watched namespace: pods on the host's network, external machines.
  engineCIDRs: []
  # Addresses of the API server, for discovery, the pickers and the Job for the Secrets. Empty: any address with these ports.
  apiServer:
    cidrs: []
    ports: [443, 6443]
  extraIngress: []    # further rules for nodes and routers
  extraEgress: []     # further rules for all pods: nodes, routers, pickers and the Job

# Traces of nodes, routers and pickers.
tracing:
  endpoint: ""    # a collector for OTLP over gRPC, such as http://otel-collector:4317
  share: 0.01     # of the requests without a trace context

monitoring:
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
    # Secret key with a token that has the right `metrics`, needed if access.secretName is set: {name: ..., key: ...}
    bearerTokenSecret: {}
  prometheusRule:
    enabled: false
    labels: {}
    runbookBase: ""         # URL of docs/operate/runbook.md, used in runbook_url
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"

# No CPU limit, because throttling would delay heartbeats. The index may take half of the memory limit above 320 MiB:
# 1.8 GiB of 4 GiB. Plan 320 MiB + 256 KiB for each event stream + 60 bytes for each entry (docs/operate/sizing.md).
# A full index can need the whole limit, so change the request and the limit together.
# By that guide, one core serves 100 busy engines at 60 % load. A node uses at most four times its CPU request, unless
# config.server.max_cores says otherwise.
resources:
  requests:
    cpu: "1"
    memory: 4Gi
  limits:
    memory: 4Gi

# For all pods and containers. To let the platform choose the ids, as OpenShift does, set the three to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  privileged: false
  capabilities:
    drop: ["ALL"]

# These eight values apply to all pods. Of the affinities, the Job for the Secrets takes only nodeAffinity.
podAntiAffinity: soft       # soft, hard or none: run the replicas on different machines
topologySpread: true        # spread the replicas over zones, if there are several
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}                # merged with podAntiAffinity
podAnnotations: {}
podLabels: {}

# These three apply to nodes and routers.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Seconds between the removal of the pod's endpoint and SIGTERM, so that routers can react.
preStopSeconds: 5
# Seconds for the transfer of leadership and closing the log, in addition to config.server.drain. Without persistence,
# the node also needs up to 10 s to leave its cluster.
handOverSeconds: 30
