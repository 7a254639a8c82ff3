# Pickers for an InferencePool that exists already, such as that of llm-d. For KServe, add a selector. Use it together
# with their values file: docs/how-to/use-with-other-stacks.md.
picker:
  enabled: true
  inferencePool:
    name: llama
