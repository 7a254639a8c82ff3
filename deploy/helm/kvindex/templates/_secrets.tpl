{{/* The Secrets of the index: its tokens and the certificate of the peer port. secrets.yaml generates those that the
values do not name.

`helm upgrade --reuse-values` leaves out the defaults that an older chart did not have. So each switch here counts as on
unless it is false. */}}

{{/* Not empty if the nodes answer queries without a token. */}}
{{- define "kvindex.hasOpenQueries" -}}
{{- if and (eq (toString .Values.access.tokens) "false") (not (include "kvindex.isNodeInside" .)) }}true{{ end -}}
{{- end -}}

{{- define "kvindex.generatesTokens" -}}
{{- if not (or (include "kvindex.isNodeInside" .) (include "kvindex.hasOpenQueries" .) .Values.access.secretName) }}true{{ end -}}
{{- end -}}

{{- define "kvindex.clientTokenSecret" -}}
{{ include "kvindex.fullname" . }}-client-token
{{- end -}}

{{- define "kvindex.adminTokenSecret" -}}
{{ include "kvindex.fullname" . }}-admin-token
{{- end -}}

{{/* The Secret with the nodes' access file; empty without tokens. */}}
{{- define "kvindex.accessSecret" -}}
{{- if include "kvindex.generatesTokens" . }}{{ include "kvindex.adminTokenSecret" . }}{{ else }}{{ .Values.access.secretName }}{{ end -}}
{{- end -}}

{{/* The Secret with the token of a "role": router or picker. Empty if it needs none. */}}
{{- define "kvindex.roleTokenSecret" -}}
{{- if include "kvindex.generatesTokens" .root }}{{ include "kvindex.clientTokenSecret" .root }}{{ else }}{{ (get .root.Values .role).tokenSecretName }}{{ end -}}
{{- end -}}

{{- define "kvindex.hasPeerPort" -}}
{{- if and .Values.cluster.enabled (not (include "kvindex.isNodeInside" .)) }}true{{ end -}}
{{- end -}}

{{- define "kvindex.usesPeerTls" -}}
{{- if and (include "kvindex.hasPeerPort" .) (ne (toString .Values.tls.peer.enabled) "false") }}true{{ end -}}
{{- end -}}

{{- define "kvindex.generatesPeerCertificate" -}}
{{- if and (include "kvindex.usesPeerTls" .) (not .Values.tls.certManager.enabled) (not .Values.tls.peer.secretName) }}true{{ end -}}
{{- end -}}

{{- define "kvindex.generatedPeerSecret" -}}
{{ include "kvindex.fullname" . }}-peer-certificate
{{- end -}}

{{/* The Secret with the certificate of the peer port; empty without peer TLS. */}}
{{- define "kvindex.peerSecret" -}}
{{- if include "kvindex.generatesPeerCertificate" . -}}
{{ include "kvindex.generatedPeerSecret" . }}
{{- else if include "kvindex.usesPeerTls" . -}}
{{ .Values.tls.peer.secretName | default (printf "%s-peer-tls" (include "kvindex.fullname" .)) }}
{{- end -}}
{{- end -}}

{{/* The nodes' settings for the generated Secrets, or for running without them. They are variables of the pod, because
during an upgrade or a rollback, pods of both revisions read one ConfigMap. The other revision's pods may lack these
files, and an older binary refuses a file with keys that it does not know. */}}
{{- define "kvindex.securityEnv" -}}
{{- if include "kvindex.generatesTokens" . }}
- {name: KVINDEX_ACCESS_FILE, value: /etc/kvindex/access/access.toml}
{{- if not (hasKey (include "kvindex.config" . | fromJson) "access.open_metrics") }}
- {name: KVINDEX_ACCESS_OPEN_METRICS, value: "true"}
{{- end }}
# For commands in the pod, such as kubectl exec ... -- kvindex workers.
- {name: KVINDEX_TOKEN_FILE, value: /etc/kvindex/access/token}
{{- else if and (include "kvindex.hasOpenQueries" .) (not (hasKey (include "kvindex.config" . | fromJson) "access.remote_queries")) }}
- {name: KVINDEX_ACCESS_REMOTE_QUERIES, value: "true"}
{{- end }}
{{- if include "kvindex.generatesPeerCertificate" . }}
- {name: KVINDEX_TLS_PEER_CERT, value: /etc/kvindex/tls/peer/tls.crt}
- {name: KVINDEX_TLS_PEER_KEY, value: /etc/kvindex/tls/peer/tls.key}
- {name: KVINDEX_TLS_PEER_CA, value: /etc/kvindex/tls/peer/ca.crt}
- {name: KVINDEX_TLS_PEER_NAME, value: {{ include "kvindex.peersHost" . }}}
{{- else if and (include "kvindex.hasPeerPort" .) (not (include "kvindex.usesPeerTls" .)) }}
- {name: KVINDEX_CLUSTER_ALLOW_PLAINTEXT, value: "true"}
{{- end }}
{{- end -}}

{{/* The installed nodes, as JSON: arePeers if they run and have a peer port, and the peerSecret of that port. Empty
before the installation, and if Helm has no cluster, as in `helm template`. */}}
{{- define "kvindex.installedNodes" -}}
{{- $nodes := dict -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvindex.fullname" .) -}}
  {{- $pod := .spec.template.spec -}}
  {{- $hasPods := gt (dig "status" "replicas" 0 . | int) 0 -}}
  {{- $nodes = dict "arePeers" false "peerSecret" "" -}}
  {{- range $pod.containers }}{{ range .ports -}}
    {{- if eq (toString .name) "peers" }}{{ $_ := set $nodes "arePeers" $hasPods }}{{ end -}}
  {{- end }}{{ end -}}
  {{- range $pod.volumes -}}
    {{- if eq .name "peer-tls" }}{{ $_ := set $nodes "peerSecret" .secret.secretName }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- toJson $nodes -}}
{{- end -}}

{{/* Rejects an upgrade whose first new node could not reach the running ones. */}}
{{- define "kvindex.checkPeerTls" -}}
{{- $installed := include "kvindex.installedNodes" . | fromJson -}}
{{- $wanted := include "kvindex.peerSecret" . -}}
{{- if and $installed.arePeers (include "kvindex.hasPeerPort" .) (ne (toString $installed.peerSecret) $wanted) -}}
  {{- $stop := printf "stop all nodes first with `kubectl -n %s scale statefulset %s --replicas 0`, wait until their pods are gone, and repeat the upgrade; their volumes keep the index" .Release.Namespace (include "kvindex.fullname" .) -}}
  {{- if not $installed.peerSecret -}}
    {{- fail (printf "the running nodes use no TLS between them, so a node with TLS could not join. Either add --set tls.peer.enabled=false, which replaces one node at a time and leaves the peer port open; or %s" $stop) -}}
  {{- else if not $wanted -}}
    {{- fail (printf "the running nodes use TLS between them, so a node without TLS could not join. Either set tls.peer.enabled=true; or %s" $stop) -}}
  {{- else if has (include "kvindex.generatedPeerSecret" .) (list $installed.peerSecret $wanted) -}}
    {{- fail (printf "the running nodes have the certificate of the Secret %s, so a node with that of %s could not join. Either keep the present values of tls; or %s" $installed.peerSecret $wanted $stop) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Rejects values that contradict each other, or whose callers the generated tokens would lock out. */}}
{{- define "kvindex.checkSecrets" -}}
{{- $v := .Values -}}
{{- $config := include "kvindex.config" . | fromJson -}}
{{- if and (include "kvindex.hasOpenQueries" .) $v.access.secretName -}}
  {{- fail "access.secretName needs access.tokens = true: set it, or leave access.secretName empty" -}}
{{- end -}}
{{- if and $v.tls.peer.secretName (not (include "kvindex.usesPeerTls" .)) -}}
  {{- fail "tls.peer.secretName needs tls.peer.enabled = true: set it, or leave tls.peer.secretName empty" -}}
{{- end -}}
{{- if include "kvindex.generatesTokens" . -}}
  {{- range list "access.remote_changes" "access.remote_queries" "compat.dialects" -}}
    {{- if get $config . -}}
      {{- fail (printf "config.%s is for callers that send no token, but the nodes require one: set access.tokens=false, which lets every client of the nodes' port query them. If your callers do send tokens, name their access file in access.secretName" .) -}}
    {{- end -}}
  {{- end -}}
  {{- range include "kvindex.roles" . | fromJsonArray -}}
    {{- if (get $v .).tokenSecretName -}}
      {{- fail (printf "%[1]s.tokenSecretName needs access.secretName, because the nodes would not know that token: leave it empty, and the %[1]s gets a generated token" .) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
