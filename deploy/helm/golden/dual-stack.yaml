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
        - podSelector: {}
        - ipBlock: {cidr: "fd00:10::/64"}
        - ipBlock: {cidr: "10.20.0.0/16"}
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
      to:
        - ipBlock: {cidr: "fd00:96::1/128"}
        - ipBlock: {cidr: "10.96.0.1/32"}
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
    pod_selector = "app=vllm"
    source = "kubernetes"
    
    [server]
    data_dir = "/var/lib/kvindex/node"
    ip_family = "ipv6"
    listen = "[::]:9590"
    log_format = "json"
    max_cores = 4
    metrics_listen = "[::]:9592"

---
# Source: kvindex/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kvindex
  namespace: ai-inference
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
kind: RoleBinding
metadata:
  name: kvindex
  namespace: ai-inference
  labels:
    helm.sh/chart: kvindex-0.1.0
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: kvindex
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
  ipFamilyPolicy: RequireDualStack
  ipFamilies:
    - IPv6
    - IPv4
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
  ipFamilyPolicy: RequireDualStack
  ipFamilies:
    - IPv6
    - IPv4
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
  ipFamilyPolicy: RequireDualStack
  ipFamilies:
    - IPv6
    - IPv4
  selector:
    app.kubernetes.io/name: kvindex
    app.kubernetes.io/instance: kvindex
  ports:
    - name: http
      port: 9590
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
  replicas: 3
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
        kvindex/restart-when-changed: cbf8dccbe8723512b43c9bf5294ddeea80ead921e3b628ac5ffe5e8bfbe5d5a1
    spec:
      serviceAccountName: kvindex
      # Only discovery uses the API server.
      automountServiceAccountToken: true
      # For a Service called kvindex, Kubernetes would set KVINDEX_* variables, which look like settings of the node.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 45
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
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/instance: kvindex
                  app.kubernetes.io/name: kvindex
              topologyKey: kubernetes.io/hostname
            weight: 100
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
            - {name: KVINDEX_TLS_PEER_CERT, value: /etc/kvindex/tls/peer/tls.crt}
            - {name: KVINDEX_TLS_PEER_KEY, value: /etc/kvindex/tls/peer/tls.key}
            - {name: KVINDEX_TLS_PEER_CA, value: /etc/kvindex/tls/peer/ca.crt}
            - {name: KVINDEX_TLS_PEER_NAME, value: kvindex-peers.ai-inference.svc}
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
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet:
              path: /healthz
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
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
        - name: peer-tls
          secret:
            secretName: kvindex-peer-certificate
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
      to:
        - ipBlock: {cidr: "fd00:96::1/128"}
        - ipBlock: {cidr: "10.96.0.1/32"}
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
  - {apiGroups: [""], resources: ["secrets"], verbs: ["get", "update"], resourceNames: ["kvindex-client-token","kvindex-admin-token","kvindex-peer-certificate"]}
  - {apiGroups: ["apps"], resources: ["statefulsets"], verbs: ["get"], resourceNames: ["kvindex"]}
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
            - --peer-secret=kvindex-peer-certificate
            - --peer-name=kvindex-peers.ai-inference.svc
            - --stateful-set=kvindex
            - "--label=app.kubernetes.io/name=kvindex-secrets"
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {cpu: 200m, memory: 128Mi}
          securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"privileged":false,"readOnlyRootFilesystem":true}
