# TLS on every port: cert-manager creates and renews the certificates; clients need a certificate, and a token of
# your own access file.
# Add config.discovery.pod_selector, or another file that selects your engines.
tls:
  certManager:
    enabled: true
    issuerRef: {name: kvindex-ca, kind: Issuer, group: cert-manager.io}
  public:
    clientCASecretName: kvindex-clients-ca
    clientAuth: require
  peer:
    enabled: true
access:
  tokens: true
  secretName: kvindex-access
networkPolicy:
  clients:
    - podSelector: {matchLabels: {app: router}}
  monitoring:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
monitoring:
  serviceMonitor:
    enabled: true
    bearerTokenSecret: {name: kvindex-metrics, key: token}   # a token with the right `metrics`
