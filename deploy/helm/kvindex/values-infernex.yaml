# Replaces InferNex's cache-indexer, with its keys and the name of its Service.
app:
  serviceDiscovery:
    labelSelector: inference-backend=true,openfuyao.com/engine=vllm
    refreshInterval: 10
service:
  name: cache-indexer-service
  port: 8080
