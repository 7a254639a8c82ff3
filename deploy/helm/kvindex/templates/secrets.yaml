{{- /* A Job creates the missing Secrets before each installation and upgrade. So no rendered file has a secret, and
Helm, which does not own them, neither replaces nor deletes them. With Helm's random functions and `lookup`,
`helm template` and Argo CD would render new ones each time, and the committed manifests would publish theirs. */}}
{{- $tokens := include "kvindex.generatesTokens" . }}
{{- $certificate := include "kvindex.generatesPeerCertificate" . }}
{{- if or $tokens $certificate }}
{{- $metadata := include "kvindex.roleMetadata" (dict "root" . "role" "secrets") | fromYaml }}
{{- $name := $metadata.name }}
{{- $ownAccount := (.Values.secretsJob).serviceAccountName }}
{{- $account := $ownAccount | default $name }}
{{- $secrets := list }}
{{- if $tokens }}{{ $secrets = list (include "kvindex.clientTokenSecret" .) (include "kvindex.adminTokenSecret" .) }}{{ end }}
{{- if $certificate }}{{ $secrets = append $secrets (include "kvindex.peerSecret" .) }}{{ end }}
{{- /* The Job checks the running nodes if kvindex.checkPeerTls cannot see them, as under Argo CD. */}}
{{- $checksNodes := and $certificate (not (include "kvindex.installedNodes" . | fromJson)) }}
{{- if not (or $ownAccount (and .Values.rbac.create .Values.serviceAccount.create)) }}
  {{- fail (printf "a Job creates the Secrets %s, and with rbac.create or serviceAccount.create false, it needs an account of yours: set secretsJob.serviceAccountName. docs/operate/kubernetes.md#the-job-that-creates-the-secrets lists its rights, and the values that need no Job" (join ", " $secrets)) }}
{{- end }}
{{- if not $ownAccount }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- toYaml $metadata | nindent 2 }}
  {{- include "kvindex.hook" -2 | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- if .Values.rbac.create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- toYaml $metadata | nindent 2 }}
  {{- include "kvindex.hook" -2 | nindent 2 }}
rules:
  # Kubernetes cannot limit `create` to names.
  - {apiGroups: [""], resources: ["secrets"], verbs: ["create"]}
  - {apiGroups: [""], resources: ["secrets"], verbs: ["get", "update"], resourceNames: {{ toJson $secrets }}}
  {{- if $checksNodes }}
  - {apiGroups: ["apps"], resources: ["statefulsets"], verbs: ["get"], resourceNames: [{{ include "kvindex.fullname" . | quote }}]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- toYaml $metadata | nindent 2 }}
  {{- include "kvindex.hook" -1 | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
# Lets the Job run in a namespace that denies all traffic by default.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- toYaml $metadata | nindent 2 }}
  {{- include "kvindex.hook" -1 | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "kvindex.secretsLabels" . | nindent 6 }}
  policyTypes: ["Ingress", "Egress"]
  egress:
    {{- include "kvindex.dnsEgress" . | nindent 4 }}
    {{- include "kvindex.apiServerEgress" . | nindent 4 }}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- toYaml $metadata | nindent 2 }}
  {{- include "kvindex.hook" 0 | nindent 2 }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # A Job's image cannot change, so `kubectl apply` with a new one needs the old Job to be gone.
  ttlSecondsAfterFinished: 30
  template:
    metadata:
      {{- /* A mesh's sidecar would keep the Job from ending. */}}
      labels:
        {{- merge (dict "sidecar.istio.io/inject" "false") $metadata.labels (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "linkerd.io/inject" "disabled") (.Values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      # Each failed attempt leaves a pod, whose log has the cause.
      restartPolicy: Never
      serviceAccountName: {{ $account }}
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- range $key := list "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- with (.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      containers:
        - name: secrets
          image: {{ include "kvindex.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - secrets
            - --namespace={{ .Release.Namespace }}
            {{- if $tokens }}
            - --client-secret={{ include "kvindex.clientTokenSecret" . }}
            - --admin-secret={{ include "kvindex.adminTokenSecret" . }}
            {{- end }}
            {{- if $certificate }}
            - --peer-secret={{ include "kvindex.peerSecret" . }}
            - --peer-name={{ include "kvindex.peersHost" . }}
            {{- end }}
            {{- if $checksNodes }}
            - --stateful-set={{ include "kvindex.fullname" . }}
            {{- end }}
            {{- /* Without app.kubernetes.io/instance, by which Argo CD would claim the Secrets, and prune them. */}}
            {{- range $key, $value := omit $metadata.labels "app.kubernetes.io/instance" }}
            - {{ printf "--label=%s=%s" $key $value | quote }}
            {{- end }}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {cpu: 200m, memory: 128Mi}
          securityContext: {{ toJson .Values.securityContext }}
{{- end }}
{{- /* The annotations of an object that exists only while the Job runs. Lower weights are created first. */}}
{{- define "kvindex.hook" -}}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-weight: {{ quote . }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end -}}
