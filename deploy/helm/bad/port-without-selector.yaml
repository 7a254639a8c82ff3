# refused with: needs config.discovery.pod_selector
config:
  discovery:
    port: 5557
