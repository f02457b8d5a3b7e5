{{- include "liftbridge.generate" . }}
{{- range $name, $secret := .Values.generated }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "liftbridge.labels" $ | nindent 4 }}
  {{- with $secret.annotations }}
  annotations: {{- include "liftbridge.texts" . | nindent 4 }}
  {{- end }}
type: Opaque
data: {{- toYaml $secret.data | nindent 2 }}
{{- end }}
