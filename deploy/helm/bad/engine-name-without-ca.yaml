# refused with: picker.engineServerName needs picker.engineCASecretName
picker: {enabled: true, inferencePool: {name: llama}, engineServerName: vllm.models.svc}
