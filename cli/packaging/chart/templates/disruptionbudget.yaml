apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "cairnlog.name" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "cairnlog.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "cairnlog.selector" . | nindent 6 }}
