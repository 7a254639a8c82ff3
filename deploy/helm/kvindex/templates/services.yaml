{{- if not (include "kvindex.isNodeInside" .) -}}
# For clients that use one connection, such as curl and the callers of dialects.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvindex.serviceName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvindex.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- include "kvindex.families" . | nindent 2 }}
  selector:
    {{- include "kvindex.selectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: {{ .Values.service.port }}
      targetPort: http
---
# Gives each node a stable name and resolves to all nodes. It must include pods that are not ready, because nodes become
# ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "-peers") | nindent 2 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  {{- include "kvindex.families" . | nindent 2 }}
  selector:
    {{- include "kvindex.selectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: 9590
      targetPort: http
    {{- if .Values.cluster.enabled }}
    - name: peers
      port: 9591
      targetPort: peers
    {{- end }}
    - name: metrics
      port: {{ .Values.metrics.port }}
      targetPort: metrics
---
# Resolves to all ready nodes. Clients connect to each, and fail over without waiting for Kubernetes.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  {{- include "kvindex.families" . | nindent 2 }}
  selector:
    {{- include "kvindex.selectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: 9590
      targetPort: http
{{- if .Values.service.alias.enabled }}
---
# The Service that InferNex's router uses.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Values.service.alias.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvindex.labels" . | nindent 4 }}
spec:
  type: ClusterIP
  {{- include "kvindex.families" . | nindent 2 }}
  selector:
    {{- include "kvindex.selectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: {{ .Values.service.alias.port }}
      targetPort: http
{{- end }}
{{- end }}
{{- define "kvindex.families" -}}
ipFamilyPolicy: {{ .Values.service.ipFamilyPolicy }}
{{- with .Values.service.ipFamilies }}
ipFamilies:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}
