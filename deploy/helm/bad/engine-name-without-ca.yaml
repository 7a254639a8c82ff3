# refused with: picker.engineServerName needs picker.engineCASecretName
picker: {engineServerName: vllm.models.svc}
