# Gives each pod a DNS name, for the other nodes and for QUIC and Kafka clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ printf "%s-nodes" (include "cairnlog.name" .) | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "cairnlog.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector:
    {{- include "cairnlog.selector" . | nindent 4 }}
  ports:
    - {name: quic, port: 7400, targetPort: quic, protocol: UDP}
    # For metrics, also of nodes that are not ready.
    - {name: http, port: 7480, targetPort: http, protocol: TCP}
    {{- range $index, $port := include "cairnlog.kafkaPorts" . | splitList " " | compact }}
    - {name: kafka{{ if $index }}-{{ add1 $index }}{{ end }}, port: {{ $port }}, protocol: TCP}
    {{- end }}
---
# HTTP. Any ready node responds to any request.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "cairnlog.name" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "cairnlog.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type | quote }}
  selector:
    {{- include "cairnlog.selector" . | nindent 4 }}
  ports:
    - {name: https, port: {{ int .Values.service.port }}, targetPort: http, protocol: TCP}
