{{/* At most 52 characters: Kubernetes appends 11 to the name of a StatefulSet, in a label of at most 63. */}}
{{- define "cairnlog.name" -}}
{{- $name := ternary .Release.Name (printf "%s-cairnlog" .Release.Name) (contains "cairnlog" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) -}}
{{- fail (printf "%q is not a valid name for the service and the pods: choose a release name that begins with a letter, has no dot, and keeps this name within 52 characters" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "cairnlog.selector" -}}
app.kubernetes.io/name: cairnlog
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "cairnlog.labels" -}}
{{ include "cairnlog.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service | quote }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | quote }}
{{- end -}}

{{/* The QUIC addresses of the nodes, from node 1 on, separated by commas. */}}
{{- define "cairnlog.addresses" -}}
{{- $name := include "cairnlog.name" . -}}
{{- range $node := untilStep 1 (int (add1 .Values.nodes)) 1 -}}
{{- if gt $node 1 }},{{ end -}}
{{- printf "%s-%d.%s-nodes.%s.svc.%s:7400" $name $node $name $.Release.Namespace $.Values.clusterDomain -}}
{{- end -}}
{{- end -}}

{{/* A value of `settings` as the value of a flag. */}}
{{- define "cairnlog.flagValue" -}}
{{- if kindIs "bool" . -}}
{{- ternary "on" "off" . -}}
{{- else if kindIs "string" . -}}
{{- /* Kubernetes expands $(NAME) in arguments. Only the ID of the node may be expanded. */ -}}
{{- replace "$" "$$" . | replace "$$(CAIRNLOG_NODE_ID)" "$(CAIRNLOG_NODE_ID)" -}}
{{- else if kindIs "slice" . -}}
{{- include "cairnlog.flagValue" (join "," .) -}}
{{- else -}}
{{- /* Helm reads numbers as floats, and would print 1e+09. */ -}}
{{- int64 . -}}
{{- end -}}
{{- end -}}

{{/* The ports of the Kafka listeners, separated by spaces. */}}
{{- define "cairnlog.kafkaPorts" -}}
{{- if kindIs "invalid" .Values.settings.kafka -}}
9092
{{- else -}}
{{- $ports := list -}}
{{- range include "cairnlog.flagValue" .Values.settings.kafka | splitList "," | compact -}}
{{- $port := splitList "=" . | first | regexFind ":[1-9][0-9]*$" | trimPrefix ":" -}}
{{- $ports = required (printf "settings.kafka has %q: specify an address with a port, such as 0.0.0.0:9092" .) $port | append $ports -}}
{{- end -}}
{{- uniq $ports | join " " -}}
{{- end -}}
{{- end -}}

{{/* Fewer pods would not mean fewer members, so the next restart could lose the quorum. */}}
{{- define "cairnlog.refuseScaling" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "cairnlog.name" .) -}}
{{- $installed := dig "metadata" "annotations" "cairnlog-nodes" "" (first .spec.volumeClaimTemplates) -}}
{{- if and $installed (ne (int $installed) (int $.Values.nodes)) -}}
{{- fail (printf "cannot change `nodes` from %s to %d: the chart does not add or remove members. Set nodes=%s" $installed (int $.Values.nodes) $installed) -}}
{{- end -}}
{{- end -}}
{{- end -}}
