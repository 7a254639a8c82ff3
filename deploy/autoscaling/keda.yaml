# Scales the engines of one model by the scheduler's metrics: docs/router/queue.md, "Autoscaling". An example that was
# not run with KEDA. Change the Deployment, the model, Prometheus' address and the thresholds.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: vllm-llama
spec:
  scaleTargetRef:
    name: vllm-llama
  minReplicaCount: 2
  maxReplicaCount: 16
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # An engine that leaves takes its cache along.
        scaleDown: {stabilizationWindowSeconds: 900}
  triggers:
    # Prompt tokens that wait, for each engine. The metric has at most 131,072 for each, so keep the threshold far lower.
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        query: avg_over_time(sum(kvindex_schedule_waiting_tokens{model="llama"})[2m:15s])
        threshold: "20000"
    # Mean seconds for each generated token.
    - type: prometheus
      metricType: Value
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        query: >-
          sum(rate(kvindex_schedule_token_seconds_sum{model="llama"}[5m]))
          / (sum(rate(kvindex_schedule_token_seconds_count{model="llama"}[5m])) > 0)
        threshold: "0.05"
