# refused with: monitoring.serviceMonitor needs networkPolicy.monitoring
monitoring: {serviceMonitor: {enabled: true}}
