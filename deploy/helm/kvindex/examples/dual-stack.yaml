# Services require both IP families, IPv6 first. Engines with both addresses get requests by IPv6.
# Their events come by IPv4, because `tcp://*:5557` binds only that family.
# Add config.discovery.pod_selector, or another file that selects your engines.
service:
  ipFamilyPolicy: RequireDualStack
  ipFamilies: [IPv6, IPv4]
config:
  server:
    ip_family: ipv6
networkPolicy:
  engineCIDRs: ["fd00:10::/64", "10.20.0.0/16"]
  apiServer:
    cidrs: ["fd00:96::1/128", "10.96.0.1/32"]
    ports: [443, 6443]
