# Pickers for an InferencePool that exists already, such as that of llm-d or KServe. Use it together with their values
# file, and point the pool at the pickers: docs/how-to/use-with-other-stacks.md.
picker:
  enabled: true
  inferencePool:
    name: llama
