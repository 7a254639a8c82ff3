# Simulated engines with the label that the README's command selects. The tests replace IMAGE.
apiVersion: apps/v1
kind: Deployment
metadata: {name: engines}
spec:
  replicas: 2
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      # The command line does not start vLLM, so the second label says that the pod is an engine.
      labels: {app: vllm, openfuyao.com/engine: other}
    spec:
      enableServiceLinks: false
      containers:
        - name: engine
          image: IMAGE
          args: [demo, engine, --model=simulated, --listen=0.0.0.0:8000]
          readinessProbe: {httpGet: {path: /health, port: 8000}, periodSeconds: 1, timeoutSeconds: 30}
