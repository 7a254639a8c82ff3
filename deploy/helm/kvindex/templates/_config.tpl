{{/* The file kvindex.toml: the keys that the chart sets itself, and those of .Values.config. In these templates a key has
its section in front, such as discovery.resync.

The values use the binary's own keys, because other names would be a second vocabulary. They go into a file and not into
variables, because a node reloads many keys while it runs, and static workers exist only in the file. */}}

{{/* Not empty if nodes have a data directory. A member of a cluster gets none without a volume: only then does it leave
the cluster when it stops, instead of taking its vote with it. */}}
{{- define "kvindex.hasDataDir" -}}
{{- if or .Values.persistence.enabled (not .Values.cluster.enabled) }}true{{ end -}}
{{- end -}}

{{- define "kvindex.ownKeys" -}}
{{- if include "kvindex.isNodeInside" . -}}
  {{- dict "server.listen" "127.0.0.1:9590" "server.metrics_listen" (printf "[::]:%d" (int .Values.metrics.port)) | toJson -}}
{{- else -}}
  {{- include "kvindex.statefulSetKeys" . -}}
{{- end -}}
{{- end -}}

{{- define "kvindex.statefulSetKeys" -}}
{{- $tls := "/etc/kvindex/tls" -}}
{{- $keys := dict "server.listen" "[::]:9590" -}}
{{- if include "kvindex.hasDataDir" . -}}
  {{- $_ := set $keys "server.data_dir" "/var/lib/kvindex/node" -}}
{{- end -}}
{{- if .Values.cluster.enabled -}}
  {{- $_ := set $keys "cluster.listen" "[::]:9591" -}}
  {{- $_ := set $keys "cluster.peers" (printf "dns:%s:9591" (include "kvindex.peersHost" .)) -}}
  {{- $_ := set $keys "cluster.size" .Values.cluster.size -}}
{{- end -}}
{{- $_ := set $keys "server.metrics_listen" (printf "[::]:%d" (int .Values.metrics.port)) -}}
{{- if include "kvindex.publicSecret" . -}}
  {{- $_ := set $keys "tls.cert" (printf "%s/public/tls.crt" $tls) -}}
  {{- $_ := set $keys "tls.key" (printf "%s/public/tls.key" $tls) -}}
  {{- if .Values.tls.public.clientCASecretName -}}
    {{- $_ := set $keys "tls.client_ca" (printf "%s/clients/ca.crt" $tls) -}}
    {{- $_ := set $keys "tls.client_auth" .Values.tls.public.clientAuth -}}
  {{- end -}}
{{- end -}}
{{- if and (include "kvindex.usesPeerTls" .) (not (include "kvindex.generatesPeerCertificate" .)) -}}
  {{- $_ := set $keys "tls.peer_cert" (printf "%s/peer/tls.crt" $tls) -}}
  {{- $_ := set $keys "tls.peer_key" (printf "%s/peer/tls.key" $tls) -}}
  {{- $_ := set $keys "tls.peer_ca" (printf "%s/peer/ca.crt" $tls) -}}
  {{- /* Peers are contacted by address, and every peer's certificate contains this name. */ -}}
  {{- $_ := set $keys "tls.peer_name" (include "kvindex.peersHost" .) -}}
{{- end -}}
{{- if .Values.engines.keySecretName -}}
  {{- $_ := set $keys "server.engine_key_file" "/etc/kvindex/engine-key/key" -}}
{{- end -}}
{{- if .Values.access.secretName -}}
  {{- $_ := set $keys "access.file" (printf "/etc/kvindex/access/%s" .Values.access.key) -}}
{{- end -}}
{{- toJson $keys -}}
{{- end -}}

{{/* Keys that are set through InferNex's names for selectors and interval. */}}
{{- define "kvindex.aliasKeys" -}}
{{- $keys := dict -}}
{{- with .Values.app.serviceDiscovery.labelSelector -}}
  {{- $_ := set $keys "discovery.pod_selector" . -}}
  {{- $_ := set $keys "discovery.service_selector" . -}}
{{- end -}}
{{- with .Values.app.serviceDiscovery.refreshInterval -}}
  {{- $_ := set $keys "discovery.resync" (include "kvindex.duration" .) -}}
{{- end -}}
{{- toJson $keys -}}
{{- end -}}

{{/* InferNex's interval, which is a number of seconds or a duration. */}}
{{- define "kvindex.duration" -}}
{{- if regexMatch "^[0-9.]+$" (toString .) }}{{ printf "%.0fs" (float64 .) }}{{ else }}{{ . }}{{ end -}}
{{- end -}}

{{/* The keys of .Values.config with their sections in front, as JSON. */}}
{{- define "kvindex.config" -}}
{{- $config := dict -}}
{{- range $section, $keys := .Values.config -}}
  {{- range $key, $value := $keys -}}
    {{- $_ := set $config (printf "%s.%s" $section $key) $value -}}
  {{- end -}}
{{- end -}}
{{- toJson $config -}}
{{- end -}}

{{/* Not empty if the values have a selector for discovery. An empty text is none, as for the binary. */}}
{{- define "kvindex.hasSelector" -}}
{{- $config := include "kvindex.config" . | fromJson -}}
{{- list (get $config "discovery.pod_selector") (get $config "discovery.service_selector") .Values.app.serviceDiscovery.labelSelector | join "" | trim -}}
{{- end -}}

{{/* The selector of the InferencePool that the release creates, as a=b,c=d; empty if it creates none. */}}
{{- define "kvindex.poolSelector" -}}
{{- if .Values.picker.enabled -}}
  {{- $terms := list -}}
  {{- range $label, $value := .Values.picker.inferencePool.selector -}}
    {{- $terms = append $terms (printf "%s=%v" $label $value) -}}
  {{- end -}}
  {{- join "," $terms -}}
{{- end -}}
{{- end -}}

{{/* All keys of the file with their values, as JSON. */}}
{{- define "kvindex.keys" -}}
{{- $config := include "kvindex.config" . | fromJson -}}
{{- if kindIs "bool" (get $config "discovery.source") -}}
  {{- $config = merge (dict "discovery.source" "off") $config -}}
{{- end -}}
{{- if and (include "kvindex.discovers" .) (not (include "kvindex.hasSelector" .)) -}}
  {{- /* Only the pool's pods. The engines of another pool belong to another release. */ -}}
  {{- $_ := set $config "discovery.pod_selector" (include "kvindex.poolSelector" .) -}}
{{- end -}}
{{- if not (or (include "kvindex.isNodeInside" .) (hasKey $config "server.max_cores")) -}}
  {{- with include "kvindex.maxCores" . }}{{ $_ := set $config "server.max_cores" (int .) }}{{ end -}}
{{- end -}}
{{- merge (include "kvindex.ownKeys" . | fromJson) (include "kvindex.aliasKeys" . | fromJson) $config | toJson -}}
{{- end -}}

{{- define "kvindex.configFile" -}}
# Written by the Helm chart from its values.
{{- $section := "" }}
{{- range $key, $value := include "kvindex.keys" . | fromJson }}
{{- $parts := splitList "." $key }}
{{- if ne (first $parts) $section }}
{{- $section = first $parts }}

[{{ $section }}]
{{- end }}
{{ last $parts }} = {{ include "kvindex.toml" $value }}
{{- end }}
{{- range $name, $list := dict "pools" .Values.pools "workers" .Values.staticWorkers }}
{{- range $list }}

[[{{ $name }}]]
{{- range $key, $value := . }}
{{ $key }} = {{ include "kvindex.toml" $value }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* A checksum that changes only if a changed key needs a restart. Nodes reload all other keys and static workers. */}}
{{- define "kvindex.restartSum" -}}
{{- $keys := include "kvindex.keys" . | fromJson -}}
{{- $live := include "kvindex.liveKeys" . | fromJsonArray -}}
{{- range $key := keys $keys -}}
  {{- if or (has $key $live) (hasPrefix "discovery." $key) -}}
    {{- $_ := unset $keys $key -}}
  {{- end -}}
{{- end -}}
{{- with .Values.pools }}{{ $_ := set $keys "pools" . }}{{ end -}}
{{- toJson $keys | sha256sum -}}
{{- end -}}

{{/* Keys that nodes reload, in addition to all keys of discovery. */}}
{{- define "kvindex.liveKeys" -}}
["server.drain", "server.log_filter"]
{{- end -}}

{{/* Rejects combinations of values that the schema cannot check. */}}
{{- define "kvindex.checkValues" -}}
{{- $v := .Values -}}
{{- $alias := $v.app.serviceDiscovery -}}
{{- $config := include "kvindex.config" . | fromJson -}}
{{- if and $v.cluster.enabled (lt (int $v.replicaCount) (int $v.cluster.size)) -}}
  {{- fail (printf "replicaCount = %d is below cluster.size = %d: the cluster is created only when cluster.size nodes run; raise replicaCount or lower cluster.size" (int $v.replicaCount) (int $v.cluster.size)) -}}
{{- end -}}
{{- if and $v.cluster.enabled (eq (int $v.cluster.size) 1) (gt (int $v.replicaCount) 1) -}}
  {{- fail (printf "replicaCount = %d with cluster.size = 1: each node could create a cluster of its own; raise cluster.size, or set replicaCount to 1" (int $v.replicaCount)) -}}
{{- end -}}
{{- if and (not $v.cluster.enabled) (ne (int $v.replicaCount) 1) -}}
  {{- fail (printf "replicaCount = %d without a cluster: the nodes would have separate indexes; set replicaCount to 1, or cluster.enabled to true" (int $v.replicaCount)) -}}
{{- end -}}
{{- range $key := list "discovery.pod_selector" "discovery.service_selector" -}}
  {{- if regexMatch `[^\w\s./=!(),<>-]` (get $config $key | toString) -}}
    {{- fail (printf "config.%s is no label selector: write it as a=b,c=d" $key) -}}
  {{- end -}}
  {{- if and $alias.labelSelector (hasKey $config $key) -}}
    {{- fail (printf "app.serviceDiscovery.labelSelector and config.%s are both set: keep one of them" $key) -}}
  {{- end -}}
{{- end -}}
{{- if and $alias.refreshInterval (hasKey $config "discovery.resync") -}}
  {{- fail "app.serviceDiscovery.refreshInterval and config.discovery.resync are both set: keep one of them" -}}
{{- end -}}
{{- if and (not (include "kvindex.discovers" .)) (or $alias.labelSelector $alias.refreshInterval) -}}
  {{- fail "app.serviceDiscovery needs config.discovery.source = kubernetes: set it, or leave app.serviceDiscovery out" -}}
{{- end -}}
{{- if and $v.engines.keySecretName (hasKey $config "server.engine_key_file") -}}
  {{- fail "engines.keySecretName and config.server.engine_key_file are both set: keep one of them" -}}
{{- end -}}
{{- if include "kvindex.isNodeInside" . -}}
  {{- range $key, $value := dict "access.secretName" $v.access.secretName "tls" (or (include "kvindex.publicSecret" .) $v.tls.peer.secretName) "service.alias" $v.service.alias.enabled "service.name" $v.service.name -}}
    {{- if $value -}}
      {{- fail (printf "%s is for nodes that other pods call, but a single router has its embedded node: leave it out, or set router.replicaCount to 2" $key) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if and $v.monitoring.serviceMonitor.enabled $v.networkPolicy.enabled (not $v.networkPolicy.monitoring) -}}
  {{- fail "monitoring.serviceMonitor needs networkPolicy.monitoring, or Prometheus is kept out: set it to Prometheus's pods, such as [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]" -}}
{{- end -}}
{{- range list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" "app.kubernetes.io/version" "app.kubernetes.io/managed-by" "helm.sh/chart" -}}
  {{- if hasKey $v.commonLabels . -}}
    {{- fail (printf "commonLabels has %s, which the chart sets itself: leave it out" .) -}}
  {{- end -}}
{{- end -}}
{{- range $role := include "kvindex.roles" . | fromJsonArray -}}
  {{- $own := get $v $role -}}
  {{- if and $own.engineServerName (not $own.engineCASecretName) -}}
    {{- fail (printf "%[1]s.engineServerName needs %[1]s.engineCASecretName: without a CA, no certificate is verified" $role) -}}
  {{- end -}}
  {{- if and $v.access.secretName (not $own.tokenSecretName) -}}
    {{- fail (printf "access.secretName needs %s.tokenSecretName: a Secret whose key `token` has the rights `read` and `schedule`" $role) -}}
  {{- end -}}
  {{- if and $v.tls.public.clientCASecretName (eq $v.tls.public.clientAuth "require") (not $own.clientCertSecretName) -}}
    {{- fail (printf "tls.public.clientAuth = require needs %[1]s.clientCertSecretName: the %[1]s is a client of the index" $role) -}}
  {{- end -}}
{{- end -}}
{{- if and $v.tls.certManager.enabled (or $v.tls.public.secretName $v.tls.peer.secretName) -}}
  {{- fail "tls.certManager makes the secrets: leave tls.public.secretName and tls.peer.secretName empty, or set tls.certManager.enabled to false" -}}
{{- end -}}
{{- if and $v.tls.certManager.enabled (not $v.tls.certManager.issuerRef.name) -}}
  {{- fail "tls.certManager.issuerRef.name is empty: set it to the Issuer or ClusterIssuer that signs the certificates" -}}
{{- end -}}
{{- if and $v.tls.public.clientCASecretName (not (include "kvindex.publicSecret" .)) -}}
  {{- fail "tls.public.clientCASecretName needs tls.public.secretName or tls.certManager.enabled: without a server certificate the port does not use TLS" -}}
{{- end -}}
{{- if and $v.tls.peer.secretName (not $v.cluster.enabled) -}}
  {{- fail "tls.peer.secretName is for the nodes of a cluster: set cluster.enabled, or leave it empty" -}}
{{- end -}}
{{- if or (eq (int $v.metrics.port) 9590) (eq (int $v.metrics.port) 9591) -}}
  {{- fail (printf "metrics.port = %d is taken: 9590 is the public port, 9591 the peer port" (int $v.metrics.port)) -}}
{{- end -}}
{{- if and $v.service.alias.enabled (eq $v.service.alias.name (include "kvindex.serviceName" .)) -}}
  {{- fail (printf "service.alias.name = %s is the Service's own name: give one of them another, or set service.port to the alias's port and service.alias.enabled to false" $v.service.alias.name) -}}
{{- end -}}
{{- end -}}

{{/* Rejects discovery without a selector, also in a release without routers and pickers: nodes send prompts to their
workers to have them tokenized, and the nodes' callers route to those workers. */}}
{{- define "kvindex.checkSelector" -}}
{{- if and (include "kvindex.discovers" .) (not (include "kvindex.hasSelector" .)) (not (include "kvindex.poolSelector" .)) -}}
  {{- fail "config.discovery.pod_selector is required, because the pods that discovery finds get prompts: add the labels of your engines' pods, such as --set config.discovery.pod_selector=app=vllm. Or set config.discovery.service_selector, or config.discovery.source=off if you list the engines yourself" -}}
{{- end -}}
{{- end -}}
