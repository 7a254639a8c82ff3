{{- include "kvindex.checkValues" . -}}
{{- include "kvindex.checkSecrets" . -}}
{{- include "kvindex.checkSelector" . -}}
{{- include "kvindex.checkPeerTls" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvindex.metadata" (dict "root" . "suffix" "") | nindent 2 }}
data:
  kvindex.toml: |
    {{- include "kvindex.configFile" . | nindent 4 }}
