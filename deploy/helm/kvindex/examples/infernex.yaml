# For InferNex's chart with its defaults, aggregated or disaggregated: see docs/use/replace-infernex.md.
# The nodes get the name and the calls of InferNex's cache-indexer.
service:
  name: cache-indexer-service
  port: 8080
# hermes-router sends no token. So every pod in networkPolicy.clients may query the nodes; by default, the whole namespace.
access:
  tokens: false
config:
  discovery:
    # The engines, and the proxy of each P/D group.
    pod_selector: openfuyao.com/pdRole
  compat:
    dialects: [infernex]
# For l3_hit_ratio, describe the Mooncake store; the nodes find its master by its label. `kvindex pool check` corrects
# these values: see docs/engines/mooncake-pools.md.
# pools:
#   - id: mooncake
#     model: Qwen/Qwen3-8B
#     block_size: 128
#     keys: {form: vllm-ascend, model: Qwen3-8B, tp: 1}
#     hash_profile: {algorithm: sha256_cbor, hash_seed: "0"}
