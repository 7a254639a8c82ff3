# A single node on a small machine, such as K3s at an edge site: no peer port, little memory.
# Add config.discovery.pod_selector, or another file that selects your engines.
replicaCount: 1
cluster:
  enabled: false
persistence:
  size: 2Gi
resources:
  requests: {cpu: 100m, memory: 512Mi}
  limits: {memory: 512Mi}
service:
  ipFamilyPolicy: SingleStack
topologySpread: false
podAntiAffinity: none
