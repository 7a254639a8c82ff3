# Simulated engines with the labels that values-picker.yaml selects. The tests replace IMAGE.
apiVersion: apps/v1
kind: Deployment
metadata: {name: engines}
spec:
  replicas: 1
  selector:
    matchLabels: {app: vllm-llama}
  template:
    metadata:
      labels: {app: vllm-llama, openfuyao.com/model: simulated}
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 6
      containers:
        - name: engine
          image: IMAGE
          # The engine must register somewhere, and publishes on random ports of loopback. So it gets a node of its
          # own, and two relays make its ports known and reachable.
          command: [/busybox, sh, -c]
          args:
            - |
              kvindex serve --listen 127.0.0.1:9590 &
              until /busybox wget -q -O /dev/null http://127.0.0.1:9590/readyz; do /busybox sleep 0.2; done
              kvindex router engine --id engine --listen 0.0.0.0:8000 &
              ports() { /busybox wget -q -O - http://127.0.0.1:9590/v1/workers | /busybox grep -o "\"$1\":\"tcp[^\"]*"; }
              until ports endpoint; do /busybox sleep 0.2; done
              events=`ports endpoint` replay=`ports replay_endpoint`
              /busybox nc -ll -p 5557 -e /busybox nc 127.0.0.1 ${events##*:} &
              /busybox nc -ll -p 6557 -e /busybox nc 127.0.0.1 ${replay##*:} &
              wait
          ports:
            - {name: http, containerPort: 8000}
            - {name: zmq-pub, containerPort: 5557}
            - {name: zmq-replay, containerPort: 6557}
          readinessProbe: {httpGet: {path: /health, port: http}, periodSeconds: 1, timeoutSeconds: 30}
          # The engine does not finish its requests on SIGTERM.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          volumeMounts: [{name: busybox, mountPath: /busybox}]
      volumes: [{name: busybox, hostPath: {path: /run/tools/bin/busybox}}]
