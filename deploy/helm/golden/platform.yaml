---
# Source: kvindex/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: kvindex
      app.kubernetes.io/instance: kvindex
  policyTypes: ["Ingress", "Egress"]
  ingress:
    # Peers can change everything, so only nodes of this release may connect.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: kvindex
              app.kubernetes.io/name: kvindex
      ports:
        - {port: peers, protocol: TCP}
    - from:
        - podSelector: {}
      ports:
        - {port: http, protocol: TCP}
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {port: metrics, protocol: TCP}
  egress:
    # DNS at any address, because node-local DNS caches are not pods. OpenShift's DNS pods listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: kvindex
              app.kubernetes.io/name: kvindex
      ports:
        - {port: peers, protocol: TCP}
        # For commands that are run in a pod and name another node.
        - {port: http, protocol: TCP}
    # Engines: events, replay and their API.
    - to:
        - namespaceSelector: {}
        - ipBlock: {cidr: "192.0.2.0/24"}
      ports:
        - {port: 5557, endPort: 5620, protocol: TCP}
        - {port: 6557, endPort: 6620, protocol: TCP}
        - {port: 8000, endPort: 8000, protocol: TCP}
        - {port: 30000, endPort: 30000, protocol: TCP}
        - {port: 8998, endPort: 8998, protocol: TCP}
        - {port: 9003, endPort: 9003, protocol: TCP}
    # The API server, which no pod selector matches.
    - ports:
        - {port: 443, protocol: TCP}
        - {port: 6443, protocol: TCP}
    # Traces.
    - ports:
        - {port: 4317, protocol: TCP}
---
# Source: kvindex/templates/poddisruptionbudget.yaml
# Only one pod at a time, because two of three nodes are needed to commit changes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
spec:
  maxUnavailable: 1
  # A pod that is not ready may be evicted, because it does not contribute to the majority.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: kvindex
      app.kubernetes.io/instance: kvindex

---
# Source: kvindex/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
automountServiceAccountToken: false
---
# Source: kvindex/templates/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
data:
  kvindex.toml: |
    # Written by the Helm chart from its values.
    
    [cluster]
    listen = "[::]:9591"
    peers = "dns:kvindex-peers.ai-inference.svc:9591"
    size = 3
    
    [discovery]
    namespace = "*"
    resync = "30s"
    service_selector = "openfuyao.com/engine=vllm"
    source = "kubernetes"
    
    [limits]
    max_connections = 4096
    
    [server]
    data_dir = "/var/lib/kvindex/node"
    drain = "30s"
    listen = "[::]:9590"
    log_format = "json"
    max_cores = 4
    metrics_listen = "[::]:9592"
    
    [tls]
    cert = "/etc/kvindex/tls/public/tls.crt"
    client_auth = "optional"
    client_ca = "/etc/kvindex/tls/clients/ca.crt"
    key = "/etc/kvindex/tls/public/tls.key"
    peer_ca = "/etc/kvindex/tls/peer/ca.crt"
    peer_cert = "/etc/kvindex/tls/peer/tls.crt"
    peer_key = "/etc/kvindex/tls/peer/tls.key"
    peer_name = "kvindex-peers.ai-inference.svc"
    
    [[workers]]
    address = "192.0.2.7:8000"
    endpoint = "tcp://192.0.2.7:5557"
    model = "llama-3-8b"
    replay_endpoint = "tcp://192.0.2.7:6557"
    worker_id = "lab-0"

---
# Source: kvindex/templates/monitoring.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvindex-dashboard
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
    grafana_dashboard: "1"
data:
  kvindex.json: |
    (dashboard.json)
  kvindex-internals.json: |
    (dashboard-internals.json)

---
# Source: kvindex/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ai-inference-kvindex
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
rules:
  - apiGroups: [""]
    resources: ["pods", "services"]
    verbs: ["get", "list", "watch"]
  - apiGroups: ["discovery.k8s.io"]
    resources: ["endpointslices"]
    verbs: ["get", "list", "watch"]
---
# Source: kvindex/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ai-inference-kvindex
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: ai-inference-kvindex
subjects:
  - kind: ServiceAccount
    name: kvindex
    namespace: ai-inference

---
# Source: kvindex/templates/services.yaml
# For clients that use one connection, such as curl and the callers of dialects.
apiVersion: v1
kind: Service
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
spec:
  type: ClusterIP
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
  ports:
    - name: http
      port: 9590
      targetPort: http
---
# Source: kvindex/templates/services.yaml
# Gives each node a stable name and resolves to all nodes. It must include pods that are not ready, because nodes become
# ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: kvindex-peers
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
  ports:
    - name: http
      port: 9590
      targetPort: http
    - name: peers
      port: 9591
      targetPort: peers
    - name: metrics
      port: 9592
      targetPort: metrics
---
# Source: kvindex/templates/services.yaml
# Resolves to all ready nodes. Clients connect to each, and fail over without waiting for Kubernetes.
apiVersion: v1
kind: Service
metadata:
  name: kvindex-nodes
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
  ports:
    - name: http
      port: 9590
      targetPort: http
---
# Source: kvindex/templates/services.yaml
# The Service that InferNex's router uses.
apiVersion: v1
kind: Service
metadata:
  name: cache-indexer-service
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
spec:
  type: ClusterIP
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
  ports:
    - name: http
      port: 8080
      targetPort: http
---
# Source: kvindex/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
spec:
  serviceName: kvindex-peers
  replicas: 5
  # A new cluster needs all its first nodes at once, so pods must not wait for each other. Updates are still sequential.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    # A node that is added again after scaling down reuses its data.
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: kvindex
      app.kubernetes.io/instance: kvindex
  template:
    metadata:
      labels:
        helm.sh/chart: kvindex-0.1.0
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: kvindex
        app.kubernetes.io/instance: kvindex
      annotations:
        kvindex/restart-when-changed: dfbb34d2ae3921886cc4baa6ae4170dbfe68297cb62055339f565d52ec8a1063
    spec:
      serviceAccountName: kvindex
      # Only discovery uses the API server.
      automountServiceAccountToken: true
      # For a Service called kvindex, Kubernetes would set KVINDEX_* variables, which look like settings of the node.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 65
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/instance: kvindex
                app.kubernetes.io/name: kvindex
            topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/instance: kvindex
              app.kubernetes.io/name: kvindex
      containers:
        - name: kvindex
          image: "registry.example/kvindex:0.1.0"
          imagePullPolicy: IfNotPresent
          args: ["serve"]
          env:
            - name: KVINDEX_CONFIG
              value: /etc/kvindex/node/kvindex.toml
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # A recreated pod has a new address but the same name, by which it rejoins the cluster.
            - name: KVINDEX_CLUSTER_ADVERTISE
              value: $(POD_NAME).kvindex-peers.ai-inference.svc:9591
            - name: KVINDEX_ADVERTISE
              value: $(POD_NAME).kvindex-peers.ai-inference.svc:9590
            - {name: KVINDEX_ACCESS_FILE, value: /etc/kvindex/access/access.toml}
            - {name: KVINDEX_ACCESS_OPEN_METRICS, value: "true"}
            # For commands in the pod, such as kubectl exec ... -- kvindex workers.
            - {name: KVINDEX_TOKEN_FILE, value: /etc/kvindex/access/token}
            - {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector.tracing:4317"}
            - {name: OTEL_TRACES_SAMPLER, value: parentbased_traceidratio}
            - {name: OTEL_TRACES_SAMPLER_ARG, value: "0.01"}
          ports:
            - name: http
              containerPort: 9590
            - name: peers
              containerPort: 9591
            - name: metrics
              containerPort: 9592
          # Loading a large index from disk takes time; /healthz already responds.
          startupProbe:
            httpGet:
              path: /healthz
              port: metrics
              scheme: HTTPS
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet:
              path: /healthz
              port: metrics
              scheme: HTTPS
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            preStop:
              # The image has no shell, so the kubelet sleeps.
              sleep:
                seconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            privileged: false
            readOnlyRootFilesystem: true
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "1"
              memory: 4Gi
          volumeMounts:
            - name: config
              mountPath: /etc/kvindex/node
              readOnly: true
            - name: data
              mountPath: /var/lib/kvindex
            - name: public-tls
              mountPath: /etc/kvindex/tls/public
              readOnly: true
            - name: client-ca
              mountPath: /etc/kvindex/tls/clients
              readOnly: true
            - name: peer-tls
              mountPath: /etc/kvindex/tls/peer
              readOnly: true
            - name: access
              mountPath: /etc/kvindex/access
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: kvindex
        - name: public-tls
          secret:
            secretName: kvindex-public
            defaultMode: 0440
        - name: client-ca
          secret:
            secretName: clients-ca
            defaultMode: 0440
        - name: peer-tls
          secret:
            secretName: kvindex-peers
            defaultMode: 0440
        - name: access
          secret:
            secretName: kvindex-admin-token
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: kvindex
          app.kubernetes.io/instance: kvindex
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi

---
# Source: kvindex/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
spec:
  # Alert rules for symptoms that need a person. If several signals show one symptom, the label `cause` names the signal.
  # Each links to its entry in docs/operate/runbook.md. testing/e2e/test_monitoring.py tests them.
  # The names of Prometheus jobs must contain kvindex. Those of routers must end in -router, those of pickers in -picker,
  # and those of nodes in neither.
  #
  # An alert for each cause would make one fault raise several. A signal that only precedes another alert, or loses
  # nothing, has no alert of its own:
  # - Few free file descriptors: KvindexCallsRefused and KvindexMatchesUnreliable fire once they run out.
  # - Failed replays: KvindexBlocksLost fires once a batch is lost.
  # - Indexes of different sizes: KvindexAnswersOld or KvindexNodesDiverged.
  # - Failed proposals: KvindexShardWithoutLeader or KvindexMatchesUnreliable, if retries do not help.
  # - A slow log: KvindexMatchesUnreliable or KvindexDiskFails, if events wait.
  # - A decode engine that publishes events loses nothing. A watcher that loses changes learns that from its own stream.
  # - The log reports a setting that needs a restart, and a caller's false claims. `doctor` reports unindexed engines.
  groups:
    - name: kvindex index
      rules:
        - alert: KvindexInstanceDown
          expr: |
            label_replace(
              up{job=~".*kvindex.*"} == 0,
              "cause", "not_scraped", "", ""
            )
            or label_replace(
              resets(process_cpu_seconds_total{job=~".*kvindex.*"}[30m]) > 2,
              "cause", "restarts", "", ""
            )
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.instance }} is down or keeps restarting: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexinstancedown
        # Deleted pods have no series, so the rule remembers the job for an hour.
        - alert: KvindexAllDown
          expr: |
            count by (namespace, job) (last_over_time(up{job=~".*kvindex.*"}[1h]))
              unless sum by (namespace, job) (up{job=~".*kvindex.*"}) > 0
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: "No instance of {{ $labels.job }} can be scraped"
            runbook_url: https://runbooks.example/kvindex#kvindexalldown
        - alert: KvindexCallsFail
          expr: |
            sum by (namespace, job) (rate(kvindex_api_calls_total{code=~"internal|unavailable", method!~"readyz|healthz|metrics"}[5m]))
              / sum by (namespace, job) (rate(kvindex_api_calls_total{method!~"readyz|healthz|metrics"}[5m])) > 0.01
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: "{{ $value | humanizePercentage }} of calls fail"
            description: "The codes internal and unavailable are errors of kvindex, not of its callers."
            runbook_url: https://runbooks.example/kvindex#kvindexcallsfail
        - alert: KvindexCallsRefused
          expr: |
            label_replace(
              sum by (namespace, job) (rate(kvindex_api_calls_total{code=~"resource_exhausted|deadline_exceeded|cancelled", method!~"readyz|healthz|metrics|poll_decisions"}[5m]))
                / sum by (namespace, job) (rate(kvindex_api_calls_total{method!~"readyz|healthz|metrics"}[5m])) > 0.05,
              "cause", "limit", "", ""
            )
            or label_replace(
              sum by (namespace, job, instance, listener) (rate(kvindex_connections_refused_total[5m])) > 0,
              "cause", "connections", "", ""
            )
            or label_replace(
              sum by (namespace, job) (rate(kvindex_api_calls_total{code=~"unauthenticated|permission_denied", method!~"readyz|healthz|metrics"}[5m]))
                / sum by (namespace, job) (rate(kvindex_api_calls_total{method!~"readyz|healthz|metrics"}[5m])) > 0.05
                or max by (namespace, job) (kvindex_self_check_finding{cause="queries_refused", level="alarm"}),
              "cause", "token", "", ""
            )
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "Nodes refuse their clients: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexcallsrefused
        - alert: KvindexMatchSlow
          expr: |
            histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(kvindex_api_call_seconds_bucket{method=~"match|schedule"}[5m]))) > 0.1
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "Match takes {{ $value | humanizeDuration }} at {{ $labels.instance }} (p99)"
            description: "Routers then go without matches: that of SGLang after 100 ms, and the clients of kvindex after 20 to 500 ms, by prompt length."
            runbook_url: https://runbooks.example/kvindex#kvindexmatchslow
        - alert: KvindexEnginesMissing
          expr: |
            label_replace(
              max by (namespace, job) (kvindex_index_workers) == 0
                and on (namespace, job) (
                  kvindex_self_check_finding{cause="unknown_model"} == 1
                  or rate(kvindex_api_calls_total{method="schedule"}[5m]) > 0
                ),
              "cause", "no_workers", "", ""
            )
            or label_replace(
              max by (namespace, job, condition) (kvindex_discovery_condition) == 1,
              "cause", "discovery_condition", "", ""
            )
            or label_replace(
              max by (namespace, job) (kvindex_discovery_active) == 0,
              "cause", "discovery_inactive", "", ""
            )
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The list of workers may lack engines: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexenginesmissing
        - alert: KvindexEventsMissing
          expr: |
            label_replace(
              min by (namespace, job, worker, dp_rank) (kvindex_stream_state{state="pending"}) == 1
                unless on (namespace, job, worker, dp_rank) kvindex_stream_silence_expected == 1
                unless on (namespace, job) max by (namespace, job) (kvindex_discovery_active) == 1,
              "cause", "pending", "", ""
            )
            or label_replace(
              sum by (namespace, job) (kvindex_discovery_engines{state="silent"}) > 0,
              "cause", "silent_pod", "", ""
            )
            or label_replace(
              sum by (namespace, job, instance) (kvindex_workers_waiting) > 0,
              "cause", "static_workers", "", ""
            )
            or label_replace(
              min by (namespace, job, worker, dp_rank) (kvindex_stream_state{state="suspect"}) == 1,
              "cause", "suspect", "", ""
            )
            or label_replace(
              max by (namespace, job, tenant, model) (kvindex_self_check_finding{cause="events_stalled"}) == 1,
              "cause", "events_stalled", "", ""
            )
            or label_replace(
              max by (namespace, job, tenant, model) (kvindex_self_check_finding{cause="events_stopped"}) == 1,
              "cause", "events_stopped", "", ""
            )
          for: 30m
          labels:
            severity: warning
          annotations:
            summary: "The events of some engines do not arrive: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexeventsmissing
        - alert: KvindexMatchesUnreliable
          expr: |
            label_replace(
              sum by (namespace, job, instance) (kvindex_stream_state{state="suspect"})
                / sum by (namespace, job, instance) (kvindex_stream_state) > 0.1,
              "cause", "suspect", "", ""
            )
            or label_replace(
              max by (namespace, job, worker, dp_rank) (kvindex_stream_lag_ms) > 5000,
              "cause", "lag", "", ""
            )
            or label_replace(
              kvindex_streams_unfollowed > 0,
              "cause", "unfollowed", "", ""
            )
            or label_replace(
              sum by (namespace, job) (increase(kvindex_ingest_extra_publishers_total[15m]))
                + sum by (namespace, job) (increase(kvindex_ingest_batches_of_another_rank_total[15m])) > 0,
              "cause", "other_publisher", "", ""
            )
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "Matches may be too long or too short: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexmatchesunreliable
        - alert: KvindexBlocksLost
          expr: |
            label_replace(
              sum by (namespace, job) (increase(kvindex_ingest_gaps_total[10m])) > 0,
              "cause", "gaps", "", ""
            )
            or label_replace(
              sum by (namespace, job) (rate(kvindex_ingest_decode_errors_total[10m]))
                + sum by (namespace, job) (rate(kvindex_ingest_bad_frames_total[10m]))
                + sum by (namespace, job) (rate(kvindex_ingest_events_skipped_total[10m])) > 0,
              "cause", "unreadable", "", ""
            )
            or label_replace(
              max by (namespace, job) (rate(kvindex_index_effects_total{effect="evicted"}[15m])) > 0,
              "cause", "memory_cap", "", ""
            )
            or label_replace(
              max by (namespace, job) (rate(kvindex_index_effects_total{effect="refused"}[15m])) > 0,
              "cause", "refused", "", ""
            )
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The index loses blocks, so matches are too short: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexblockslost
        - alert: KvindexPromptsDoNotMatch
          expr: |
            label_replace(
              max by (namespace, job) (kvindex_ingest_unplaced_streams) > 0,
              "cause", "unplaced_blocks", "", ""
            )
            or max by (namespace, job, tenant, model, cause) (
              kvindex_self_check_finding{cause=~"unknown_model|unmatchable_queries|queries_stopped|prompt_mismatch", level="alarm"}
            ) == 1
            or label_replace(
              (sum by (namespace, job, tenant, model) (increase(kvindex_prompt_checks_total{result="stale_stream"}[15m])) >= 5)
                / sum by (namespace, job, tenant, model) (increase(kvindex_prompt_checks_total[15m])) >= 0.01,
              "cause", "stale_stream", "", ""
            )
            or label_replace(
              max by (namespace, job) (kvindex_ingest_hash_checks{state="differs"}) > 0,
              "cause", "hashes_differ", "", ""
            )
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "Queries miss prompts that engines have cached: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexpromptsdonotmatch
        # Without a quorum, a running node keeps its last leader, but its data ages. A restarted node has neither.
        - alert: KvindexShardWithoutLeader
          expr: |
            min by (namespace, job, shard) (kvindex_shard_age_ms) > 10000
              or max by (namespace, job, shard) (kvindex_shard_has_leader) == 0
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: "Shard {{ $labels.shard }} has no leader with a quorum"
            description: "Changes for its workers cannot be committed, and local answers become outdated. After 30 s, dialects answer without matches."
            runbook_url: https://runbooks.example/kvindex#kvindexshardwithoutleader
        - alert: KvindexQuorumAtRisk
          expr: |
            label_replace(
              max by (namespace, job) (kvindex_cluster_nodes{vote="yes"}) < max by (namespace, job) (kvindex_cluster_size),
              "cause", "voters_missing", "", ""
            )
            or label_replace(
              max by (namespace, job, instance, peer) (kvindex_degrade_state_current) > 0,
              "cause", "peer_unreachable", "", ""
            )
            or label_replace(
              max by (namespace, job) (sum by (namespace, job, shard) (changes(kvindex_shard_term[15m]))) > 15,
              "cause", "elections", "", ""
            )
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The cluster may not survive another failure: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexquorumatrisk
        - alert: KvindexAnswersOld
          expr: |
            max by (namespace, job, instance) (kvindex_shard_age_ms) > 10000
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: "Local answers of {{ $labels.instance }} are {{ $value | humanize }} ms out of date"
            description: "The node is disconnected from its peers or overloaded. After 30 s, its dialects answer without matches."
            runbook_url: https://runbooks.example/kvindex#kvindexanswersold
        - alert: KvindexNodesDiverged
          expr: |
            label_replace(
              max by (namespace, job, shard) (kvindex_shard_diverged) == 1,
              "cause", "differs", "", ""
            )
            or label_replace(
              increase(kvindex_shard_copies_total[30m]) > 0,
              "cause", "repaired", "", ""
            )
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: "Nodes have held different data: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexnodesdiverged
        - alert: KvindexDiskFails
          expr: |
            kvindex_data_dir_fault == 1
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: "{{ $labels.instance }} cannot write to its data directory ({{ $labels.fault }})"
            description: "The node is not ready and stores nothing. A single node accepts no changes."
            runbook_url: https://runbooks.example/kvindex#kvindexdiskfails
        - alert: KvindexDiskFills
          expr: |
            kvindex_data_dir_free_bytes / kvindex_data_dir_total_bytes < 0.1
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "Only {{ $value | humanizePercentage }} of the data disk of {{ $labels.instance }} is free"
            description: "The node stops at the first failed write."
            runbook_url: https://runbooks.example/kvindex#kvindexdiskfills
        # Issuers renew a certificate after a half or two thirds of its lifetime, which may be only hours.
        - alert: KvindexCertificateExpires
          expr: |
            min by (namespace, job, instance, listener) (kvindex_tls_certificate_expiry_seconds) - time() < 7 * 86400
              unless on (namespace, job, instance, listener)
                kvindex_tls_certificate_expiry_seconds - time() > kvindex_tls_certificate_lifetime_seconds / 4
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: "The certificate of the {{ $labels.listener }} port at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
            description: "After that, TLS connections to this port fail."
            runbook_url: https://runbooks.example/kvindex#kvindexcertificateexpires
        - alert: KvindexConfigRefused
          expr: |
            label_replace(
              kvindex_file_refused{file="configuration"} == 1,
              "cause", "configuration", "", ""
            )
            or label_replace(
              kvindex_file_refused{file="access_file"} == 1,
              "cause", "access_file", "", ""
            )
            or label_replace(
              kvindex_file_refused{file=~".*_certificate"} == 1,
              "cause", "certificate", "", ""
            )
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.instance }} has rejected a changed file: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexconfigrefused
    # rate() drops the names of the series of routers and pickers, but the label instance tells them apart.
    - name: kvindex router and picker
      rules:
        - alert: KvindexRequestsFail
          expr: |
            label_replace(
              (sum by (namespace, job, model) (
                increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other", end="engine_failed"}[5m])
                  or increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other", end="refused", status=~"5.."}[5m])
              ) >= 5)
                / sum by (namespace, job, model) (increase({__name__=~"kvindex_picker_responses_total|kvindex_router_responses_total", result!="other"}[5m])) > 0.05,
              "cause", "errors", "", ""
            )
            or label_replace(
              sum by (namespace, job, reason) (rate({__name__=~"kvindex_picker_refused_total|kvindex_router_refused_total", reason=~"no_endpoints|empty_subset|gateway_mode|gateway_message|memory_full"}[5m]))
                > on (namespace, job) group_left () 0.01 * sum by (namespace, job) (rate({__name__=~"kvindex_picker_pick_duration_seconds_count|kvindex_router_pick_duration_seconds_count"}[5m])),
              "cause", "refused", "", ""
            )
            or label_replace(
              {__name__=~"kvindex_picker_available_endpoints|kvindex_router_available_endpoints"} == 0,
              "cause", "no_engine", "", ""
            )
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: "Requests at {{ $labels.job }} fail: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexrequestsfail
        - alert: KvindexRequestsWaitLong
          expr: |
            sum by (namespace, job, tenant, model) (rate(kvindex_schedule_queue_seconds_sum[5m]))
              / sum by (namespace, job, tenant, model) (rate(kvindex_schedule_queue_seconds_count[5m])) > 10
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "Requests to {{ $labels.model }} wait {{ $value | humanizeDuration }} on average"
            description: "The engines cannot keep up, so requests wait in the queue."
            runbook_url: https://runbooks.example/kvindex#kvindexrequestswaitlong
        - alert: KvindexEngineFails
          expr: |
            label_replace(
              max by (namespace, job, engine) ({__name__=~"kvindex_picker_failing_engine|kvindex_router_failing_engine"}) > 0,
              "cause", "ejected", "", ""
            )
            or label_replace(
              (sum by (namespace, job, engine) (increase({__name__=~"kvindex_picker_engine_attempts_total|kvindex_router_engine_attempts_total", result="rejected"}[5m])) >= 5)
                / sum by (namespace, job, engine) (increase({__name__=~"kvindex_picker_engine_attempts_total|kvindex_router_engine_attempts_total"}[5m])) > 0.2,
              "cause", "rejects", "", ""
            )
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The engine {{ $labels.engine }} serves too few of its requests: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexenginefails
        - alert: KvindexRoutingDegraded
          expr: |
            label_replace(
              sum by (namespace, job) (rate({__name__=~"kvindex_picker_blind_total|kvindex_router_blind_total", reason!~"multimodal|too_large|hidden_identity|stored_prompt|not_indexed|no_render_route"}[5m]))
                / sum by (namespace, job) (rate({__name__=~"kvindex_picker_pick_duration_seconds_count|kvindex_router_pick_duration_seconds_count"}[5m])) > 0.1,
              "cause", "blind", "", ""
            )
            or label_replace(
              sum by (namespace, job) (rate(kvindex_picker_served_total{by=~"retry|other"}[5m]))
                / sum by (namespace, job) (rate(kvindex_picker_served_total[5m])) > 0.05,
              "cause", "ignored", "", ""
            )
            or label_replace(
              (sum by (namespace, job, tenant, model) (increase(kvindex_schedule_pulls_total{outcome=~"failed|slow"}[15m])) >= 5)
                / sum by (namespace, job, tenant, model) (increase(kvindex_schedule_pulls_total{outcome!="unknown"}[15m])) >= 0.2,
              "cause", "pulls", "", ""
            )
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "Requests succeed, but miss caches that they could use: {{ $labels.cause }}"
            runbook_url: https://runbooks.example/kvindex#kvindexroutingdegraded
---
# Source: kvindex/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
    release: prometheus
spec:
  # The peers' Service includes nodes that are not ready, which must be monitored too.
  selector:
    matchLabels:
      app.kubernetes.io/name: kvindex
      app.kubernetes.io/instance: kvindex
      app.kubernetes.io/component: peers
  namespaceSelector:
    matchNames: ["ai-inference"]
  endpoints:
    - port: metrics
      path: /metrics
      interval: 15s
      scheme: https
      tlsConfig:
        serverName: kvindex.ai-inference.svc
        ca:
          secret:
            name: kvindex-public
            key: ca.crt
---
# Source: kvindex/templates/secrets.yaml
# Lets the Job run in a namespace that denies all traffic by default.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-secrets
  name: kvindex-secrets
  namespace: ai-inference
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: kvindex-secrets
      app.kubernetes.io/instance: kvindex
  policyTypes: ["Ingress", "Egress"]
  egress:
    # DNS at any address, because node-local DNS caches are not pods. OpenShift's DNS pods listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    # The API server, which no pod selector matches.
    - ports:
        - {port: 443, protocol: TCP}
        - {port: 6443, protocol: TCP}
---
# Source: kvindex/templates/secrets.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-secrets
  name: kvindex-secrets
  namespace: ai-inference
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
automountServiceAccountToken: false
---
# Source: kvindex/templates/secrets.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-secrets
  name: kvindex-secrets
  namespace: ai-inference
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  # Kubernetes cannot limit `create` to names.
  - {apiGroups: [""], resources: ["secrets"], verbs: ["create"]}
  - {apiGroups: [""], resources: ["secrets"], verbs: ["get", "update"], resourceNames: ["kvindex-client-token","kvindex-admin-token"]}
---
# Source: kvindex/templates/secrets.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-secrets
  name: kvindex-secrets
  namespace: ai-inference
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvindex-secrets}
subjects:
  - {kind: ServiceAccount, name: kvindex-secrets, namespace: ai-inference}
---
# Source: kvindex/templates/secrets.yaml
apiVersion: batch/v1
kind: Job
metadata:
  labels:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-secrets
  name: kvindex-secrets
  namespace: ai-inference
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # A Job's image cannot change, so `kubectl apply` with a new one needs the old Job to be gone.
  ttlSecondsAfterFinished: 30
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: kvindex
        app.kubernetes.io/name: kvindex-secrets
        sidecar.istio.io/inject: "false"
      annotations:
        linkerd.io/inject: disabled
    spec:
      # Each failed attempt leaves a pod, whose log has the cause.
      restartPolicy: Never
      serviceAccountName: kvindex-secrets
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext: {"fsGroup":65532,"fsGroupChangePolicy":"OnRootMismatch","runAsGroup":65532,"runAsNonRoot":true,"runAsUser":65532,"seccompProfile":{"type":"RuntimeDefault"}}
      containers:
        - name: secrets
          image: "registry.example/kvindex:0.1.0"
          imagePullPolicy: IfNotPresent
          args:
            - secrets
            - --namespace=ai-inference
            - --client-secret=kvindex-client-token
            - --admin-secret=kvindex-admin-token
            - "--label=app.kubernetes.io/name=kvindex-secrets"
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {cpu: 200m, memory: 128Mi}
          securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"privileged":false,"readOnlyRootFilesystem":true}
