# refused with: config.discovery.pod_selector is no label selector
config:
  discovery:
    pod_selector: "app: vllm"
