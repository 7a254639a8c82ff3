{{/* Parts that routers and pickers share. Each template gets "root", and "role": router or picker. */}}

{{/* The first fields of the pod's spec. */}}
{{- define "kvindex.rolePod" -}}
{{- $values := .root.Values -}}
enableServiceLinks: false
securityContext: {{ toJson $values.podSecurityContext }}
{{- range $key := list "imagePullSecrets" "priorityClassName" }}
{{- with get $values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- $labels := include (printf "kvindex.%sLabels" .role) .root | fromYaml }}
{{- /* Only pods of one revision count. Otherwise an update would need a spare machine. */}}
{{- $siblings := dict "labelSelector" (dict "matchLabels" $labels) "matchLabelKeys" (list "pod-template-hash") }}
{{- include "kvindex.placement" (dict "root" .root "siblings" $siblings) }}
{{- end -}}

{{- define "kvindex.roleArguments" -}}
{{- $root := .root -}}
{{- $own := get $root.Values .role -}}
{{- $tls := include "kvindex.publicSecret" $root -}}
- --output=json
{{- if not (include "kvindex.isNodeInside" $root) }}
- --server=http{{ if $tls }}s{{ end }}://{{ include "kvindex.fullname" $root }}-nodes.{{ $root.Release.Namespace }}.svc:9590
{{- end }}
{{- if $tls }}
- --server-name={{ include "kvindex.serviceName" $root }}.{{ $root.Release.Namespace }}.svc
- --ca=/etc/kvindex/ca.crt
{{- end }}
{{- if include "kvindex.roleTokenSecret" . }}
- --token-file=/etc/kvindex/token
{{- end }}
{{- if $own.clientCertSecretName }}
- --client-cert=/etc/kvindex/client.crt
- --client-key=/etc/kvindex/client.key
{{- end }}
{{- if $own.tlsSecretName }}
- --tls-cert=/etc/kvindex/tls.crt
- --tls-key=/etc/kvindex/tls.key
{{- end }}
{{- if $root.Values.engines.keySecretName }}
- --engine-key-file=/etc/kvindex/engine.key
{{- end }}
{{- if $own.engineCASecretName }}
- --engine-ca=/etc/kvindex/engine-ca.crt
{{- end }}
{{- with $own.engineServerName }}
- {{ printf "--engine-server-name=%s" . | quote }}
{{- end }}
{{- if eq (toString $own.pulls) "false" }}
- --no-pulls
{{- end }}
{{- range $own.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end -}}

{{/* The sources of the projected volume at /etc/kvindex; empty if there is no secret. */}}
{{- define "kvindex.roleSecrets" -}}
{{- $own := get .root.Values .role -}}
{{- with include "kvindex.publicSecret" .root }}
- secret: {name: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
{{- with include "kvindex.roleTokenSecret" . }}
- secret: {name: {{ . }}, items: [{key: token, path: token}]}
{{- end }}
{{- with $own.clientCertSecretName }}
- secret: {name: {{ . }}, items: [{key: tls.crt, path: client.crt}, {key: tls.key, path: client.key}]}
{{- end }}
{{- with $own.tlsSecretName }}
- secret: {name: {{ . }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
{{- end }}
{{- with .root.Values.engines.keySecretName }}
- secret: {name: {{ . }}, items: [{key: key, path: engine.key}]}
{{- end }}
{{- with $own.engineCASecretName }}
- secret: {name: {{ . }}, items: [{key: ca.crt, path: engine-ca.crt}]}
{{- end }}
{{- end -}}

{{- define "kvindex.pickerUsesTls" -}}
{{- if not (has "--plaintext" .Values.picker.extraArgs) }}true{{ end -}}
{{- end -}}

{{/* Not empty if the release has Istio's objects for the pickers. */}}
{{- define "kvindex.usesIstio" -}}
{{- $value := toString .Values.picker.istio -}}
{{- $hasCrds := contains "networking.istio.io/" (join " " .Capabilities.APIVersions) -}}
{{- if and .Values.picker.enabled (or (eq $value "true") (and (eq $value "auto") $hasCrds)) }}true{{ end -}}
{{- end -}}

{{/* The namespaces of the gateways that call the pickers, as JSON. By default, the release's. */}}
{{- define "kvindex.gatewayNamespaces" -}}
{{- $namespaces := .Values.picker.gatewayNamespaces | default list -}}
{{- range .Values.picker.gateways }}{{ $namespaces = append $namespaces (.namespace | default $.Release.Namespace) }}{{ end -}}
{{- $namespaces | default (list .Release.Namespace) | uniq | toJson -}}
{{- end -}}
