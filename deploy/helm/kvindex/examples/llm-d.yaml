# llm-d. Its guide "precise prefix cache routing" enables KV events. The engines must bind their endpoint (tcp://*:5556,
# "pod discovery") instead of connecting to llm-d's endpoint picker. Add a replay_endpoint if it is missing.
# The plugin in llm-d's picker needs the token of the Secret kvindex-client-token: see docs/use/llm-d.md.
config:
  discovery:
    pod_selector: llm-d.ai/role
networkPolicy:
  enginePorts:
    - {from: 5556, to: 5620}
    - {from: 6557, to: 6620}
    - {from: 8000, to: 8000}
    - {from: 8998, to: 8998}      # Mooncake's bootstrap server
