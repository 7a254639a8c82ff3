{{- if .Values.tls.certManager.enabled }}
{{- $root := . }}
{{- $public := include "kvindex.serviceName" . }}
{{- $nodes := printf "%s-nodes.%s.svc" (include "kvindex.fullname" .) .Release.Namespace }}
{{- $hosts := list $public (printf "%s.%s" $public .Release.Namespace) (printf "%s.%s.svc" $public .Release.Namespace) }}
{{- if .Values.service.alias.enabled }}
  {{- $alias := .Values.service.alias.name }}
  {{- $hosts = concat $hosts (list $alias (printf "%s.%s" $alias .Release.Namespace) (printf "%s.%s.svc" $alias .Release.Namespace)) }}
{{- end }}
{{- $peers := include "kvindex.peersHost" . }}
# Clients also connect to single nodes by their names.
{{ include "kvindex.certificate" (dict "root" . "suffix" "-public-tls" "hosts" (concat $hosts (list $nodes (printf "*.%s" $peers))) "usages" (list "server auth")) }}
{{- if include "kvindex.usesPeerTls" . }}
---
# Peers connect to addresses and check the first name, which all certificates contain.
{{ include "kvindex.certificate" (dict "root" . "suffix" "-peer-tls" "hosts" (list $peers (printf "*.%s" $peers)) "usages" (list "server auth" "client auth")) }}
{{- end }}
{{- end }}
{{- define "kvindex.certificate" -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kvindex.metadata" (dict "root" .root "suffix" .suffix) | nindent 2 }}
spec:
  secretName: {{ include "kvindex.fullname" .root }}{{ .suffix }}
  duration: {{ .root.Values.tls.certManager.duration }}
  renewBefore: {{ .root.Values.tls.certManager.renewBefore }}
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages:
    {{- toYaml .usages | nindent 4 }}
  dnsNames:
    {{- range .hosts }}
    - {{ . | quote }}
    {{- end }}
  issuerRef:
    {{- toYaml .root.Values.tls.certManager.issuerRef | nindent 4 }}
{{- end -}}
