# One kvindex for all namespaces of a platform, with existing TLS secrets, traces, Prometheus Operator and Grafana.
replicaCount: 5
cluster: {size: 3}
config:
  server:
    drain: 30s
  limits:
    max_connections: 4096
  discovery:
    namespace: "*"
    service_selector: openfuyao.com/engine=vllm
    resync: 30s
tracing:
  endpoint: http://collector.tracing:4317
staticWorkers:
  - worker_id: lab-0
    model: llama-3-8b
    address: 192.0.2.7:8000
    endpoint: tcp://192.0.2.7:5557
    replay_endpoint: tcp://192.0.2.7:6557
tls:
  public: {secretName: kvindex-public, clientCASecretName: clients-ca, clientAuth: optional}
  peer: {secretName: kvindex-peers}
service:
  alias: {enabled: true}
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, runbookBase: "https://runbooks.example/kvindex"}
  dashboard: {enabled: true}
networkPolicy:
  engineCIDRs: [192.0.2.0/24]
  monitoring:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
podAntiAffinity: hard
