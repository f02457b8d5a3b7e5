{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "liftbridge.name" . }}
  labels:
    {{- include "liftbridge.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}
    {{- include "liftbridge.texts" . | nindent 4 }}
    {{- end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "liftbridge.labels" . | nindent 6 }}
      app.kubernetes.io/component: server
  podMetricsEndpoints:
    - port: http
      {{- if include "liftbridge.secure" . }}
      scheme: https
      tlsConfig:
        serverName: {{ include "liftbridge.name" . }}.{{ .Release.Namespace }}.svc
        ca: {secret: {name: {{ include "liftbridge.tlsSecret" . }}, key: ca.crt}}
      authorization:
        credentials: {name: {{ include "liftbridge.name" . }}-metrics, key: token}
      {{- end }}
{{- end }}
