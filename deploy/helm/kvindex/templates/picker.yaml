{{- if .Values.picker.enabled }}
{{- $picker := .Values.picker }}
{{- $pool := $picker.inferencePool }}
{{- $_ := required "picker.inferencePool.name is required: the InferencePool that this picker serves" $pool.name }}
{{- $role := dict "root" . "role" "picker" }}
{{- $metadata := include "kvindex.roleMetadata" $role | fromYaml }}
{{- $name := $metadata.name }}
{{- $labels := include "kvindex.pickerLabels" . | fromYaml }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- toYaml $metadata | nindent 2 }}
{{- if .Values.rbac.create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- toYaml $metadata | nindent 2 }}
rules:
  - {apiGroups: [""], resources: ["pods"], verbs: ["get", "list", "watch"]}
  - {apiGroups: ["inference.networking.k8s.io"], resources: ["inferencepools"], verbs: ["get", "list", "watch"]}
  - {apiGroups: ["inference.networking.x-k8s.io", "llm-d.ai"], resources: ["inferenceobjectives"], verbs: ["get", "list", "watch"]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    {{- toYaml $labels | nindent 4 }}
  ports:
    {{- /* For GKE, http2 means HTTP/2 over TLS. Istio's sidecars would parse such a port as plain text. */}}
    {{- $overTls := ternary "https" "http2" (not (empty (include "kvindex.usesIstio" .))) }}
    - {name: ext-proc, port: 9002, targetPort: ext-proc, appProtocol: {{ if include "kvindex.pickerUsesTls" . }}{{ $overTls }}{{ else }}kubernetes.io/h2c{{ end }}}
    - {name: http-admin, port: 9003, targetPort: admin}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  replicas: {{ $picker.replicaCount }}
  selector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge dict $metadata.labels .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: {{ $picker.drainSeconds }}
      {{- include "kvindex.rolePod" $role | nindent 6 }}
      containers:
        - name: picker
          image: {{ include "kvindex.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - picker
            - serve
            - --inference-pool={{ .Release.Namespace }}/{{ $pool.name }}
            - --listen=[::]:9002
            - --admin-listen=[::]:9003
            {{- include "kvindex.roleArguments" $role | nindent 12 }}
          {{- if .Values.tracing.endpoint }}
          env:
            {{- include "kvindex.tracingEnv" . | nindent 12 }}
          {{- end }}
          ports:
            - {name: ext-proc, containerPort: 9002}
            - {name: admin, containerPort: 9003}
          livenessProbe: {grpc: {port: 9003, service: liveness}, timeoutSeconds: 5}
          readinessProbe: {grpc: {port: 9003, service: readiness}, periodSeconds: 2}
          resources: {{ toJson $picker.resources }}
          securityContext: {{ toJson .Values.securityContext }}
      {{- with include "kvindex.roleSecrets" $role }}
          volumeMounts:
            - {name: secrets, mountPath: /etc/kvindex, readOnly: true}
      volumes:
        - name: secrets
          projected:
            sources:
              {{- trim . | nindent 14 }}
      {{- end }}
{{- with $pool.selector }}
---
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata: {name: {{ $pool.name }}, namespace: {{ $.Release.Namespace }}, labels: {{ toJson $metadata.labels }}}
spec:
  selector:
    matchLabels:
      {{- range $key, $value := . }}
      {{- if kindIs "map" $value }}
        {{- fail (printf "picker.inferencePool.selector.%s is a map, because --set splits a label at its dots: use --set-json 'picker.inferencePool.selector={\"LABEL\": \"VALUE\"}'" $key) }}
      {{- end }}
      {{ $key }}: {{ quote $value }}
      {{- end }}
  targetPorts:
    {{- range $pool.targetPorts }}
    - number: {{ . }}
    {{- end }}
  endpointPickerRef: {name: {{ $name }}, port: {number: 9002}, failureMode: {{ $pool.failureMode }}}
{{- end }}
{{- with $picker.gateways }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: {{ $pool.name }}, namespace: {{ $.Release.Namespace }}, labels: {{ toJson $metadata.labels }}}
spec:
  parentRefs: {{ toJson . }}
  {{- with $picker.route.hostnames }}
  hostnames: {{ toJson . }}
  {{- end }}
  rules:
    - matches: {{ toJson $picker.route.matches }}
      backendRefs: [{group: inference.networking.k8s.io, kind: InferencePool, name: {{ $pool.name }}}]
      timeouts: {request: 0s}
{{- end }}
{{- end }}
