# Two routers that share three nodes, so that any one pod may fail.
router:
  enabled: true
  replicaCount: 2
  enginePorts: [8000]
config:
  discovery:
    pod_selector: app=vllm
