# One router with its embedded node, in front of the pods that the selector matches.
router:
  enabled: true
config:
  discovery:
    pod_selector: app=vllm
