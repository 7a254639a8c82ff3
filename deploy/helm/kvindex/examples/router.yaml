# One router with its embedded node, in front of the pods that the selector matches.
router:
  enabled: true
  # Several routers share three nodes, so that any one pod may fail:
  # replicaCount: 2
config:
  discovery:
    pod_selector: app=vllm
