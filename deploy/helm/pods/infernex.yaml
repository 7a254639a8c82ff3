# A pod with InferNex's labels and port names.
kind: Pod
metadata:
  name: engine
  labels: {openfuyao.com/pdRole: aggregate, openfuyao.com/engine: vllm, openfuyao.com/model: Qwen3-8B}
spec:
  containers:
    - name: engine
      ports: [{name: http, containerPort: 8000}, {name: zmq-pub, containerPort: 5557}, {name: zmq-replay, containerPort: 5558}]
status: {podIP: 127.0.0.7}
