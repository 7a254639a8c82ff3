{{/* Names, labels and other values that several objects share. */}}

{{- define "kvindex.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 50 | trimSuffix "-" -}}
{{- end -}}

{{/* At most 50 characters: names of pods and Services have suffixes, and labels are limited to 63 characters. */}}
{{- define "kvindex.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 50 | trimSuffix "-" -}}
{{- else if contains (include "kvindex.name" .) .Release.Name -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name (include "kvindex.name" .) | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "kvindex.selectorLabels" -}}
app.kubernetes.io/name: {{ include "kvindex.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "kvindex.pickerLabels" -}}
app.kubernetes.io/name: {{ include "kvindex.name" . }}-picker
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "kvindex.routerLabels" -}}
app.kubernetes.io/name: {{ include "kvindex.name" . }}-router
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "kvindex.secretsLabels" -}}
app.kubernetes.io/name: {{ include "kvindex.name" . }}-secrets
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "kvindex.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{ include "kvindex.selectorLabels" . }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Not empty if the only node runs inside the router. Several routers and the pickers share the nodes of a StatefulSet. */}}
{{- define "kvindex.isNodeInside" -}}
{{- if and .Values.router.enabled (eq (int .Values.router.replicaCount) 1) (not .Values.picker.enabled) }}true{{ end -}}
{{- end -}}

{{/* The roles among "router" and "picker" that the release installs, as JSON. */}}
{{- define "kvindex.roles" -}}
{{- $roles := list -}}
{{- range list "router" "picker" }}{{ if (get $.Values .).enabled }}{{ $roles = append $roles . }}{{ end }}{{ end -}}
{{- toJson $roles -}}
{{- end -}}

{{/* Name, namespace and labels of an object. "suffix" is appended to the name. */}}
{{- define "kvindex.metadata" -}}
name: {{ include "kvindex.fullname" .root }}{{ .suffix }}
namespace: {{ .root.Release.Namespace }}
labels:
  {{- include "kvindex.labels" .root | nindent 2 }}
{{- end -}}

{{/* The same for the objects of a "role": router, picker or secrets. */}}
{{- define "kvindex.roleMetadata" -}}
name: {{ include "kvindex.fullname" .root }}-{{ .role }}
namespace: {{ .root.Release.Namespace }}
labels:
  {{- include (printf "kvindex.%sLabels" .role) .root | nindent 2 }}
  {{- with .root.Values.commonLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}

{{- define "kvindex.serviceAccountName" -}}
{{- if .Values.serviceAccount.create -}}
{{- default (include "kvindex.fullname" .) .Values.serviceAccount.name -}}
{{- else -}}
{{- default "default" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{- define "kvindex.image" -}}
{{- $_ := required "image.repository is required, because no public image exists: push the image to your registry (docs/operate/kubernetes.md), then add --set image.repository=REGISTRY/kvindex. For an upgrade, add --reuse-values or repeat your -f files" .Values.image.repository -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}
{{- end -}}
{{- end -}}

{{- define "kvindex.serviceName" -}}
{{- default (include "kvindex.fullname" .) .Values.service.name -}}
{{- end -}}

{{- define "kvindex.peersName" -}}
{{- include "kvindex.fullname" . -}}-peers
{{- end -}}

{{/* Without the cluster's domain, which the search list of a pod adds. */}}
{{- define "kvindex.peersHost" -}}
{{ include "kvindex.peersName" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "kvindex.publicSecret" -}}
{{- if .Values.tls.certManager.enabled -}}
{{ include "kvindex.fullname" . }}-public-tls
{{- else -}}
{{ .Values.tls.public.secretName }}
{{- end -}}
{{- end -}}

{{- define "kvindex.discovers" -}}
{{- if eq (toString (dig "discovery" "source" "" .Values.config)) "kubernetes" }}true{{ end -}}
{{- end -}}

{{/* Maximum time in seconds for open calls to finish, rounded up. */}}
{{- define "kvindex.drainSeconds" -}}
{{- $drain := dig "server" "drain" "10s" .Values.config -}}
{{- $number := regexFind "^[0-9]+" $drain | int -}}
{{- if hasSuffix "ms" $drain }}{{ div (add $number 999) 1000 -}}
{{- else if hasSuffix "m" $drain }}{{ mul $number 60 -}}
{{- else if hasSuffix "h" $drain }}{{ mul $number 3600 -}}
{{- else }}{{ $number }}{{ end -}}
{{- end -}}

{{/* Four times the nodes' CPU request, rounded up; empty without a request. Without a CPU limit, a node would count all
cores of its host, and start more queries at once than its share of a busy host can finish. */}}
{{- define "kvindex.maxCores" -}}
{{- with dig "requests" "cpu" "" (.Values.resources | default dict) -}}
  {{- $request := toString . -}}
  {{- $cores := divf (trimSuffix "m" $request) (ternary 1000 1 (hasSuffix "m" $request)) -}}
  {{- mulf $cores 4 | ceil | int | max 1 -}}
{{- end -}}
{{- end -}}

{{/* A value in TOML syntax. Helm may pass integers as floats, which are a different type in TOML. */}}
{{- define "kvindex.toml" -}}
{{- if kindIs "string" . -}}{{ . | quote }}
{{- else if kindIs "float64" . -}}{{ if eq . (floor .) }}{{ printf "%.0f" . }}{{ else }}{{ . }}{{ end }}
{{- else if kindIs "slice" . -}}[{{ range $i, $item := . }}{{ if $i }}, {{ end }}{{ include "kvindex.toml" $item }}{{ end }}]
{{- else if kindIs "map" . -}}{ {{ $first := true }}{{ range $key, $value := . }}{{ if not $first }}, {{ end }}{{ $first = false }}{{ $key | quote }} = {{ include "kvindex.toml" $value }}{{ end }} }
{{- else -}}{{ . }}
{{- end -}}
{{- end -}}
