# Written after KServe's config/llmisvcconfig/config-llm-template.yaml.
kind: Pod
metadata:
  name: engine
  labels: {app.kubernetes.io/part-of: llminferenceservice, kserve.io/component: workload, llm-d.ai/role: both}
spec:
  containers:
    - name: main
      command:
        - /bin/bash
        - -c
        - |
          VERSION=$(vllm --version)
          eval "exec vllm serve /mnt/models --served-model-name "Qwen3-8B" "alias" \
            --port 8000 ${VLLM_ADDITIONAL_ARGS} $@"
      env:
        - name: VLLM_ADDITIONAL_ARGS
          value: --kv-events-config '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:6590"}'
      ports: [{containerPort: 8000}]
status: {podIP: 127.0.0.7}
