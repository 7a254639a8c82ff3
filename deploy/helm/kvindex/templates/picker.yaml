{{- if .Values.picker.enabled }}
{{- $picker := .Values.picker }}
{{- $pool := $picker.inferencePool }}
{{- $_ := required "picker.inferencePool.name is required: the InferencePool that this picker serves" $pool.name }}
{{- $metadata := include "kvindex.pickerMetadata" . | fromYaml }}
{{- $name := $metadata.name }}
{{- $labels := $metadata.labels }}
{{- $tls := include "kvindex.publicSecret" . }}
{{- if and .Values.access.secretName (not $picker.tokenSecretName) }}
  {{- fail "access.secretName needs picker.tokenSecretName: a Secret whose key `token` has the rights `read` and `schedule`" }}
{{- end }}
{{- if and .Values.tls.public.clientCASecretName (eq .Values.tls.public.clientAuth "require") (not $picker.clientCertSecretName) }}
  {{- fail "tls.public.clientAuth = require needs picker.clientCertSecretName: the picker is a client of the index" }}
{{- end }}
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
    - {name: grpc-ext-proc, port: 9002, targetPort: ext-proc, appProtocol: http2}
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
        {{- toYaml $labels | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ $picker.drainSeconds }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      {{- range $key := list "imagePullSecrets" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- /* Only pods of one revision count. Otherwise an update would need a spare machine. */}}
      {{- $siblings := dict "labelSelector" (dict "matchLabels" $labels) "matchLabelKeys" (list "pod-template-hash") }}
      {{- include "kvindex.placement" (dict "root" . "siblings" $siblings) | trim | nindent 6 }}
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
            - --output=json
            - --server=http{{ if $tls }}s{{ end }}://{{ include "kvindex.fullname" . }}-nodes.{{ .Release.Namespace }}.svc:9590
            {{- if $tls }}
            - --server-name={{ include "kvindex.serviceName" . }}.{{ .Release.Namespace }}.svc
            - --ca=/etc/kvindex/ca.crt
            {{- end }}
            {{- if $picker.tokenSecretName }}
            - --token-file=/etc/kvindex/token
            {{- end }}
            {{- if $picker.clientCertSecretName }}
            - --client-cert=/etc/kvindex/client.crt
            - --client-key=/etc/kvindex/client.key
            {{- end }}
            {{- if $picker.tlsSecretName }}
            - --tls-cert=/etc/kvindex/tls.crt
            - --tls-key=/etc/kvindex/tls.key
            {{- end }}
            {{- if .Values.engines.keySecretName }}
            - --engine-key-file=/etc/kvindex/engine.key
            {{- end }}
            {{- if $picker.engineCASecretName }}
            - --engine-ca=/etc/kvindex/engine-ca.crt
            {{- end }}
            {{- with $picker.engineServerName }}
            - {{ printf "--engine-server-name=%s" . | quote }}
            {{- end }}
            {{- if eq (toString $picker.pulls) "false" }}
            - --no-pulls
            {{- end }}
            {{- range $picker.extraArgs }}
            - {{ quote . }}
            {{- end }}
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
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      {{- if or $tls $picker.tokenSecretName $picker.clientCertSecretName $picker.tlsSecretName .Values.engines.keySecretName $picker.engineCASecretName }}
          volumeMounts:
            - {name: secrets, mountPath: /etc/kvindex, readOnly: true}
      volumes:
        - name: secrets
          projected:
            sources:
              {{- with $tls }}
              - secret: {name: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}
              {{- end }}
              {{- with $picker.tokenSecretName }}
              - secret: {name: {{ . }}, items: [{key: token, path: token}]}
              {{- end }}
              {{- with $picker.clientCertSecretName }}
              - secret: {name: {{ . }}, items: [{key: tls.crt, path: client.crt}, {key: tls.key, path: client.key}]}
              {{- end }}
              {{- with $picker.tlsSecretName }}
              - secret: {name: {{ . }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
              {{- end }}
              {{- with .Values.engines.keySecretName }}
              - secret: {name: {{ . }}, items: [{key: key, path: engine.key}]}
              {{- end }}
              {{- with $picker.engineCASecretName }}
              - secret: {name: {{ . }}, items: [{key: ca.crt, path: engine-ca.crt}]}
              {{- end }}
      {{- end }}
{{- with $pool.selector }}
---
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata: {name: {{ $pool.name }}, namespace: {{ $.Release.Namespace }}}
spec:
  selector:
    matchLabels:
      {{- range $key, $value := . }}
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
metadata: {name: {{ $pool.name }}, namespace: {{ $.Release.Namespace }}}
spec:
  parentRefs: {{ toJson . }}
  rules:
    - matches: [{path: {type: PathPrefix, value: /v1}}]
      backendRefs: [{group: inference.networking.k8s.io, kind: InferencePool, name: {{ $pool.name }}}]
      timeouts: {request: 0s}
{{- end }}
{{- end }}
