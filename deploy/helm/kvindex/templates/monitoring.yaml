{{- $monitor := .Values.monitoring.serviceMonitor }}
{{- $isNodeInside := include "kvindex.isNodeInside" . }}
{{- if and $monitor.enabled (not $isNodeInside) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "") | nindent 2 }}
    {{- with $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The peers' Service includes nodes that are not ready, which must be monitored too.
  selector:
    matchLabels:
      {{- include "kvindex.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: peers
  namespaceSelector:
    matchNames: [{{ .Release.Namespace | quote }}]
  endpoints:
    - port: metrics
      path: /metrics
      interval: {{ $monitor.interval }}
      {{- if include "kvindex.publicSecret" . }}
      scheme: https
      tlsConfig:
        serverName: {{ include "kvindex.serviceName" . }}.{{ .Release.Namespace }}.svc
        ca:
          secret:
            name: {{ include "kvindex.publicSecret" . }}
            key: ca.crt
      {{- end }}
      {{- if and .Values.access.secretName (not $monitor.bearerTokenSecret) }}
      {{- fail "with access.secretName, Prometheus needs a token with the right `metrics`: set monitoring.serviceMonitor.bearerTokenSecret to {name: SECRET, key: KEY}" }}
      {{- end }}
      {{- with $monitor.bearerTokenSecret }}
      authorization:
        credentials:
          {{- toYaml . | nindent 10 }}
      {{- end }}
{{- end }}
{{- range $role := include "kvindex.roles" . | fromJsonArray }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "kvindex.roleMetadata" (dict "root" $ "role" $role) | nindent 2 }}
    {{- with $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The job gets the Service's name. Alerts tell {{ $role }}s from nodes by its suffix.
  selector:
    matchLabels:
      {{- include (printf "kvindex.%sLabels" $role) $ | nindent 6 }}
      {{- if eq $role "router" }}
      app.kubernetes.io/component: admin
      {{- end }}
  namespaceSelector:
    matchNames: [{{ $.Release.Namespace | quote }}]
  endpoints:
    - port: http-admin
      path: /metrics
      interval: {{ $monitor.interval }}
    {{- if $isNodeInside }}
    - port: metrics
      path: /metrics
      interval: {{ $monitor.interval }}
      relabelings:
        - {targetLabel: job, replacement: {{ include "kvindex.fullname" $ }}}
    {{- end }}
{{- end }}
{{- end }}
{{- if .Values.monitoring.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "") | nindent 2 }}
    {{- with .Values.monitoring.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $rules := .Files.Get "files/alerts.yaml" }}
  {{- with .Values.monitoring.prometheusRule.runbookBase }}
  {{- $rules = $rules | replace "runbook_url: docs/operate/runbook.md" (printf "runbook_url: %s" .) }}
  {{- end }}
  {{- $rules | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "-dashboard") | nindent 2 }}
    {{- with .Values.monitoring.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  kvindex.json: |
    {{- .Files.Get "files/dashboard.json" | trimSuffix "\n" | nindent 4 }}
  kvindex-internals.json: |
    {{- .Files.Get "files/dashboard-internals.json" | trimSuffix "\n" | nindent 4 }}
{{- end }}
