{{- if .Values.router.enabled }}
{{- $router := .Values.router }}
{{- $role := dict "root" . "role" "router" }}
{{- $metadata := include "kvindex.roleMetadata" $role | fromYaml }}
{{- $labels := include "kvindex.routerLabels" . | fromYaml }}
{{- $hasNode := include "kvindex.isNodeInside" . }}
{{- $secrets := include "kvindex.roleSecrets" $role }}
# For the clients of the engines.
apiVersion: v1
kind: Service
metadata:
  {{- toYaml $metadata | nindent 2 }}
  {{- with $router.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $router.service.type }}
  {{- include "kvindex.families" . | nindent 2 }}
  selector:
    {{- toYaml $labels | nindent 4 }}
  ports:
    - {name: http, port: {{ $router.service.port }}, targetPort: http}
---
# For Prometheus. A Service of its own, so that a load balancer in front of the router does not publish these ports.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvindex.fullname" . }}-admin-router
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml $metadata.labels | nindent 4 }}
    app.kubernetes.io/component: admin
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- toYaml $labels | nindent 4 }}
  ports:
    - {name: http-admin, port: 8081, targetPort: admin}
    {{- if $hasNode }}
    - {name: metrics, port: {{ .Values.metrics.port }}, targetPort: metrics}
    {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  replicas: {{ $router.replicaCount }}
  selector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge dict $metadata.labels .Values.podLabels | toYaml | nindent 8 }}
      {{- $annotations := deepCopy .Values.podAnnotations }}
      {{- if $hasNode }}{{ $_ := set $annotations "kvindex/restart-when-changed" (include "kvindex.restartSum" .) }}{{ end }}
      {{- with $annotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "kvindex.serviceAccountName" . }}
      # Only the discovery of an embedded node uses the API server.
      automountServiceAccountToken: {{ if and $hasNode (include "kvindex.discovers" .) }}true{{ else }}false{{ end }}
      terminationGracePeriodSeconds: {{ add .Values.preStopSeconds $router.drainSeconds 5 }}
      {{- include "kvindex.rolePod" $role | nindent 6 }}
      containers:
        - name: router
          image: {{ include "kvindex.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - router
            - --listen=[::]:8080
            - --admin-listen=[::]:8081
            - --drain-delay={{ .Values.preStopSeconds }}s
            - --drain={{ $router.drainSeconds }}s
            {{- if $hasNode }}
            - --config=/etc/kvindex-node/kvindex.toml
            {{- end }}
            {{- include "kvindex.roleArguments" $role | nindent 12 }}
          {{- if or $hasNode .Values.tracing.endpoint .Values.extraEnv }}
          env:
            {{- if $hasNode }}
            # For commands in the pod, such as kubectl exec ... -- kvindex discover.
            - {name: KVINDEX_CONFIG, value: /etc/kvindex-node/kvindex.toml}
            {{- end }}
            {{- if .Values.tracing.endpoint }}{{ include "kvindex.tracingEnv" . | nindent 12 }}{{ end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            - {name: admin, containerPort: 8081}
            {{- if $hasNode }}
            - {name: metrics, containerPort: {{ .Values.metrics.port }}}
            {{- end }}
          livenessProbe: {httpGet: {path: /healthz, port: admin}, timeoutSeconds: 5, failureThreshold: 6}
          # A router is ready while it has an engine.
          readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 2, timeoutSeconds: 2}
          resources: {{ toJson $router.resources }}
          securityContext: {{ toJson .Values.securityContext }}
      {{- if or $hasNode $secrets .Values.extraVolumes }}
          volumeMounts:
            {{- if $hasNode }}
            - {name: config, mountPath: /etc/kvindex-node, readOnly: true}
            {{- end }}
            {{- if $secrets }}
            - {name: secrets, mountPath: /etc/kvindex, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        {{- if $hasNode }}
        - {name: config, configMap: {name: {{ include "kvindex.fullname" . }}}}
        {{- end }}
        {{- with $secrets }}
        - name: secrets
          projected:
            sources:
              {{- trim . | nindent 14 }}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- end }}
{{- end }}
