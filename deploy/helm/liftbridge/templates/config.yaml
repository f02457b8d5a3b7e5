apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "liftbridge.name" . }}
  labels: {{- include "liftbridge.labels" . | nindent 4 }}
  {{- with include "liftbridge.secureMark" . | trim }}{{ . | nindent 2 }}{{ end }}
data:
  liftbridge.yaml: |
    {{- include "liftbridge.config" . | nindent 4 }}
{{- if not .Values.clusterSecret.existingSecret }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "liftbridge.clusterSecret" . }}
  labels: {{- include "liftbridge.labels" . | nindent 4 }}
type: Opaque
data:
  secret: {{ include "liftbridge.clusterSecretText" . | b64enc }}
{{- else if eq ((.Values.transition).oldSecret | default "") (printf "%s-cluster" (include "liftbridge.name" .)) }}
{{- with lookup "v1" "Secret" .Release.Namespace .Values.transition.oldSecret }}
---
# The generated secret stays until the transition to another one is finished.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .metadata.name }}
  labels: {{- include "liftbridge.labels" $ | nindent 4 }}
type: Opaque
data:
  secret: {{ .data.secret }}
{{- end }}
{{- end }}
