{{- include "cairnlog.refuseScaling" . -}}
{{- $name := include "cairnlog.name" . -}}
{{- $addresses := include "cairnlog.addresses" . -}}
{{- $wildcard := ternary "[::]" "0.0.0.0" .Values.ipv6 -}}
{{- $repository := required "image.repository is not set: build cli/packaging/Containerfile, and push the image to a registry of yours" .Values.image.repository -}}
{{- $tag := required "image.tag is not set: specify the tag of your image" .Values.image.tag -}}
{{- $tlsSecret := required "tlsSecret is not set: specify the secret with the certificates of the nodes (see cli/docs/advanced/kubernetes.md)" .Values.tlsSecret -}}
{{- if and .Values.settings.client_ca (not .Values.tlsSecretHasNames) -}}
{{- fail "settings.client_ca needs a list of permitted names: add the key names.toml to the secret, and set tlsSecretHasNames=true" -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "cairnlog.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.nodes }}
  # Pod N is node N.
  ordinals:
    start: 1
  # No node is ready before the others run.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.minReadySeconds }}
  serviceName: {{ printf "%s-nodes" $name | quote }}
  selector:
    matchLabels:
      {{- include "cairnlog.selector" . | nindent 6 }}
  template:
    metadata:
      # Without the version of the chart, which alone is no reason for a restart.
      labels:
        {{- merge (include "cairnlog.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # The variables for a service named `cairnlog-…` would look like settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add .Values.terminationGracePeriodSeconds .Values.minReadySeconds }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $pods := dict "matchLabels" (include "cairnlog.selector" . | fromYaml) }}
      {{- $term := dict "labelSelector" $pods "topologyKey" .Values.antiAffinity.topologyKey }}
      affinity:
        podAntiAffinity:
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 12 }}
          {{- end }}
      containers:
        - name: cairnlog
          image: {{ printf "%s:%s" $repository $tag | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy | quote }}
          command: [cairnlog, serve]
          # Flags instead of a ConfigMap: a wrong setting then reaches only the first pod of a rolling restart.
          args:
            - --dir=/var/lib/cairnlog/log
            - --listen={{ $wildcard }}:7400
            - --http={{ $wildcard }}:7480
            {{- range $index, $address := splitList "," $addresses }}
            - {{ printf "--peer=%d=%s" (add1 $index) $address | quote }}
            {{- end }}
            {{- if .Values.tokenSecret }}
            - --token-file=/etc/cairnlog/tokens/tokens.toml
            {{- end }}
            {{- if .Values.publicTlsSecret }}
            - --public-tls-dir=/etc/cairnlog/public-tls
            {{- end }}
            {{- range $key, $value := .Values.settings }}
            {{- $flag := printf "--%s" (replace "_" "-" $key) }}
            {{- $text := include "cairnlog.flagValue" $value }}
            {{- /* These flags take no value. */}}
            {{- if has $key (list "adopt" "confirm_retention" "from_snapshot" "kafka_no_auto_create") }}
            {{- if eq $text "on" }}
            - {{ quote $flag }}
            {{- end }}
            {{- else if and $text (not (kindIs "invalid" $value)) }}
            - {{ printf "%s=%s" $flag $text | quote }}
            {{- end }}
            {{- end }}
          env:
            - name: CAIRNLOG_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # For the server, and with the next variable for commands in `kubectl exec`.
            - name: CAIRNLOG_TLS_DIR
              value: /etc/cairnlog/tls/node-$(CAIRNLOG_NODE_ID)
            - name: CAIRNLOG_SERVER
              value: {{ $addresses | quote }}
            {{- $variables := list }}
            {{- range .Values.env }}
            {{- $variables = append $variables .name }}
            {{- end }}
            {{- if and (kindIs "invalid" .Values.settings.kafka) (not (has "CAIRNLOG_KAFKA" $variables)) }}
            # Not --kafka, which the image of an older version would refuse. A node advertises its host in --peer.
            - name: CAIRNLOG_KAFKA
              value: "{{ $wildcard }}:9092"
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: quic, containerPort: 7400, protocol: UDP}
            - {name: http, containerPort: 7480, protocol: TCP}
            {{- range $index, $port := include "cairnlog.kafkaPorts" . | splitList " " | compact }}
            - {name: kafka{{ if $index }}-{{ add1 $index }}{{ end }}, containerPort: {{ $port }}, protocol: TCP}
            {{- end }}
          # A rolling restart must wait until all logs of the new pod are ready. The threshold is never reached,
          # because a restart does not help a node that recovers, copies the log, or waits for a quorum.
          startupProbe:
            exec:
              command: [cairnlog, ready, --all-logs]
            periodSeconds: 2
            timeoutSeconds: 6
            failureThreshold: 2147483647
          # Not --all-logs: one log without a leader would take all pods out of the service.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          # /livez does not depend on the other nodes.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The service needs 5 s to stop sending new connections to this pod. The sleep also enforces minReadySeconds,
          # which evictions ignore. Before Kubernetes 1.34, rolling updates with `Parallel` ignore it too.
          lifecycle:
            preStop:
              sleep:
                seconds: {{ max 5 .Values.minReadySeconds }}
          # `kubectl describe pod` then shows why the server exited.
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # No subPath: Kubernetes would not update the files when a secret changes.
          volumeMounts:
            - {name: data, mountPath: /var/lib/cairnlog}
            - {name: tls, mountPath: /etc/cairnlog/tls, readOnly: true}
            {{- if .Values.tokenSecret }}
            - {name: tokens, mountPath: /etc/cairnlog/tokens, readOnly: true}
            {{- end }}
            {{- if .Values.publicTlsSecret }}
            - {name: public-tls, mountPath: /etc/cairnlog/public-tls, readOnly: true}
            {{- end }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tls
          secret:
            secretName: {{ $tlsSecret | quote }}
            # 0440: the files belong to root and to fsGroup.
            defaultMode: 288
            items:
              {{- range $node := untilStep 1 (int (add1 .Values.nodes)) 1 }}
              - {key: ca.pem, path: node-{{ $node }}/ca.pem}
              - {key: node-{{ $node }}-cert.pem, path: node-{{ $node }}/cert.pem}
              - {key: node-{{ $node }}-key.pem, path: node-{{ $node }}/key.pem}
              {{- if $.Values.tlsSecretHasNames }}
              - {key: names.toml, path: node-{{ $node }}/names.toml}
              {{- end }}
              {{- end }}
        {{- with .Values.tokenSecret }}
        - name: tokens
          secret:
            secretName: {{ quote . }}
            defaultMode: 288
            items:
              - {key: tokens.toml, path: tokens.toml}
        {{- end }}
        {{- with .Values.publicTlsSecret }}
        - name: public-tls
          secret:
            secretName: {{ quote . }}
            defaultMode: 288
            items:
              - {key: tls.crt, path: tls.crt}
              - {key: tls.key, path: tls.key}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        # Claim templates are immutable, so the API server refuses another `nodes` also after `helm template`.
        annotations:
          cairnlog-nodes: {{ int .Values.nodes | quote }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size | quote }}
