---
# Source: kvindex/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvindex-router
  namespace: ai-inference
  labels:
    app.kubernetes.io/name: kvindex-router
    app.kubernetes.io/instance: kvindex
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: kvindex-router
      app.kubernetes.io/instance: kvindex
  policyTypes: ["Ingress", "Egress"]
  ingress:
    - ports:
        - {port: http, protocol: TCP}
      from:
        - podSelector: {}
  egress:
    # DNS at any address, because node-local DNS caches are not pods. OpenShift's DNS pods listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    # Engines: events, replay and their API.
    - to:
        - podSelector: {}
      ports:
        - {port: 5557, endPort: 5620, protocol: TCP}
        - {port: 6557, endPort: 6620, protocol: TCP}
        - {port: 8000, endPort: 8000, protocol: TCP}
        - {port: 30000, endPort: 30000, protocol: TCP}
        - {port: 8998, endPort: 8998, protocol: TCP}
        - {port: 9003, endPort: 9003, protocol: TCP}
        - {protocol: TCP}
    # The API server, which no pod selector matches.
    - ports:
        - {port: 443, protocol: TCP}
        - {port: 6443, protocol: TCP}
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
    
    [discovery]
    pod_selector = "app=vllm"
    source = "kubernetes"
    
    [server]
    listen = "127.0.0.1:9590"
    log_format = "json"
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
# Source: kvindex/templates/router.yaml
# For the clients of the engines.
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-router
  name: kvindex-router
  namespace: ai-inference
spec:
  type: ClusterIP
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-router
  ports:
    - {name: http, port: 8080, targetPort: http}
---
# Source: kvindex/templates/router.yaml
# For Prometheus. A Service of its own, so that a load balancer in front of the router does not publish these ports.
apiVersion: v1
kind: Service
metadata:
  name: kvindex-admin-router
  namespace: ai-inference
  labels:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-router
    app.kubernetes.io/component: admin
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-router
  ports:
    - {name: http-admin, port: 8081, targetPort: admin}
    - {name: metrics, port: 9592, targetPort: metrics}
---
# Source: kvindex/templates/router.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/instance: kvindex
    app.kubernetes.io/name: kvindex-router
  name: kvindex-router
  namespace: ai-inference
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: kvindex
      app.kubernetes.io/name: kvindex-router
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: kvindex
        app.kubernetes.io/name: kvindex-router
      annotations:
        kvindex/restart-when-changed: f1902d651b05e0b5e2ba0253858b4128aa10719f980ac700144832ad401d5a90
    spec:
      serviceAccountName: kvindex
      # Only the discovery of an embedded node uses the API server.
      automountServiceAccountToken: true
      terminationGracePeriodSeconds: 610
      enableServiceLinks: false
      securityContext: {"fsGroup":65532,"fsGroupChangePolicy":"OnRootMismatch","runAsGroup":65532,"runAsNonRoot":true,"runAsUser":65532,"seccompProfile":{"type":"RuntimeDefault"}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/instance: kvindex
                  app.kubernetes.io/name: kvindex-router
              matchLabelKeys:
              - pod-template-hash
              topologyKey: kubernetes.io/hostname
            weight: 100
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/instance: kvindex
              app.kubernetes.io/name: kvindex-router
          matchLabelKeys:
          - pod-template-hash
      containers:
        - name: router
          image: "registry.example/kvindex:0.1.0"
          imagePullPolicy: IfNotPresent
          args:
            - router
            - --listen=[::]:8080
            - --admin-listen=[::]:8081
            - --drain-delay=5s
            - --drain=600s
            - --config=/etc/kvindex-node/kvindex.toml
            - --output=json
          env:
            # For commands in the pod, such as kubectl exec ... -- kvindex discover.
            - {name: KVINDEX_CONFIG, value: /etc/kvindex-node/kvindex.toml}
          ports:
            - {name: http, containerPort: 8080}
            - {name: admin, containerPort: 8081}
            - {name: metrics, containerPort: 9592}
          livenessProbe: {httpGet: {path: /healthz, port: admin}, timeoutSeconds: 5, failureThreshold: 6}
          # A router is ready while it has an engine.
          readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 2, timeoutSeconds: 2}
          resources: {"limits":{"memory":"2Gi"},"requests":{"cpu":"250m","memory":"512Mi"}}
          securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"privileged":false,"readOnlyRootFilesystem":true}
          volumeMounts:
            - {name: config, mountPath: /etc/kvindex-node, readOnly: true}
      volumes:
        - {name: config, configMap: {name: kvindex}}
