# Replaces InferNex's cache-indexer, with its keys and the name of its Service.
app:
  serviceDiscovery:
    labelSelector: openfuyao.com/engine=vllm
    refreshInterval: 10
service:
  name: cache-indexer-service
  port: 8080
config:
  compat:
    dialects: [infernex]
# For l3_hit_ratio, describe the Mooncake store. `kvindex pool check` corrects these values: see docs/pools.md.
# pools:
#   - id: mooncake
#     model: Qwen3-8B
#     masters: [http://mooncake-master-service:9003]
#     block_size: 128
#     keys: {form: vllm-ascend, model: Qwen3-8B, tp: 1}
#     hash_profile: {algorithm: sha256_cbor, hash_seed: "0"}
