{{- $tls := include "liftbridge.tlsSecret" . }}
# `helm test RELEASE`: whether all is well in the cluster.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "liftbridge.name" . }}-test
  labels:
    {{- include "liftbridge.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with include "liftbridge.scheduling" . | trim }}{{ . | nindent 2 }}{{ end }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: status
      image: {{ include "liftbridge.image" . }}
      command: [liftbridge, cluster, status]
      env:
        - name: LIFTBRIDGE_CLIENT_SERVER
          value: {{ include "liftbridge.name" . }}.{{ .Release.Namespace }}.svc:9292
        {{- with include "liftbridge.adminSecret" . }}
        - name: LIFTBRIDGE_CLIENT_TOKEN
          valueFrom: {secretKeyRef: {name: {{ . }}, key: token}}
        {{- end }}
        {{- if $tls }}
        - {name: LIFTBRIDGE_CLIENT_TLS_CA, value: /etc/liftbridge/tls/ca.crt}
        - {name: LIFTBRIDGE_CLIENT_TLS_CERT, value: /etc/liftbridge/tls/tls.crt}
        - {name: LIFTBRIDGE_CLIENT_TLS_KEY, value: /etc/liftbridge/tls/tls.key}
        {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      {{- if $tls }}
      volumeMounts:
        - {name: tls, mountPath: /etc/liftbridge/tls, readOnly: true}
      {{- end }}
  {{- with $tls }}
  volumes:
    - name: tls
      secret: {secretName: {{ . }}, defaultMode: 0444}
  {{- end }}
