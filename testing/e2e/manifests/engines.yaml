# Simulated engines with the labels that examples/picker.yaml selects. The tests replace IMAGE.
apiVersion: apps/v1
kind: Deployment
metadata: {name: engines}
spec:
  replicas: 1
  selector:
    matchLabels: {app: vllm-llama}
  template:
    metadata:
      labels: {app: vllm-llama}
    spec:
      enableServiceLinks: false
      containers:
        - name: engine
          image: IMAGE
          # Discovery reads the model and the ports from this command line.
          args:
            - demo
            - engine
            - --model=simulated
            - --listen=0.0.0.0:8000
            - --kv-events-config
            - '{"enable_kv_cache_events":true,"endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:6557"}'
          readinessProbe: {httpGet: {path: /health, port: 8000}, periodSeconds: 1, timeoutSeconds: 30}
          # The engine does not finish its requests on SIGTERM.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
