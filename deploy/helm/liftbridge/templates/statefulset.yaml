{{- $name := include "liftbridge.name" . }}
{{- $labels := printf "%s\napp.kubernetes.io/component: server" (include "liftbridge.labels" .) }}
{{- $readNode := (.Values.zones).readNode }}
{{- $transition := .Values.transition | default dict }}
{{- $tls := include "liftbridge.tlsSecret" . }}
{{- $admin := include "liftbridge.adminSecret" . }}
{{- $natsLogin := include "liftbridge.natsSecret" . }}
{{- $natsTls := include "liftbridge.natsTlsSecret" . }}
{{- include "liftbridge.checkRollout" . }}
{{- include "liftbridge.checkTransition" . }}
{{- include "liftbridge.checkNatsLogin" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  {{- with include "liftbridge.secureMark" . | trim }}{{ . | nindent 2 }}{{ end }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-servers
  # The first servers begin the cluster together. Upgrades still replace one server after the other.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ include "liftbridge.config" . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- include "liftbridge.texts" . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # For the wait, and then for the server to transfer leadership and to send its last acks.
      terminationGracePeriodSeconds: {{ add .Values.waitForReplicasSeconds 60 }}
      {{- with include "liftbridge.scheduling" . | trim }}{{ . | nindent 6 }}{{ end }}
      {{- include "liftbridge.spreading" (dict "values" .Values "labels" $labels) | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- if $readNode }}
      serviceAccountName: {{ $name }}
      # Only this container gets the token of the service account.
      initContainers:
        - name: zone
          image: {{ include "liftbridge.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [python, -c, {{ .Files.Get "files/add_zone.py" | toJson }}]
          args: [/etc/liftbridge/liftbridge.yaml, /tmp/liftbridge.yaml, /etc/liftbridge/account]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/liftbridge/liftbridge.yaml, subPath: liftbridge.yaml, readOnly: true}
            - {name: account, mountPath: /etc/liftbridge/account, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      {{- end }}
      containers:
        - name: liftbridge
          image: {{ include "liftbridge.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [--config, {{ if $readNode }}/tmp{{ else }}/etc/liftbridge{{ end }}/liftbridge.yaml]
          ports:
            - {name: grpc, containerPort: 9292}
            - {name: http, containerPort: 9300}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: LIFTBRIDGE_CLUSTERING_SERVER_ID, value: $(POD_NAME)}
            # This is empty, and so ignored, if the pod lacks the label.
            - name: LIFTBRIDGE_CLUSTERING_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: LIFTBRIDGE_CLUSTERING_MACHINE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: LIFTBRIDGE_HOST
              value: $(POD_NAME).{{ $name }}-servers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
            - {name: LIFTBRIDGE_LISTEN, value: ":9292"}
            - name: LIFTBRIDGE_EXTERNAL_ADDRESSES
              value: {{ include "liftbridge.externalAddresses" . | quote }}
            - {name: LIFTBRIDGE_HTTP_LISTEN, value: ":9300"}
            - {name: LIFTBRIDGE_DATA_DIR, value: /var/lib/liftbridge/data}
            - {name: LIFTBRIDGE_CLUSTERING_SECRET_FILE, value: /etc/liftbridge/cluster/secret}
            # A new pod has the volume of an earlier one, and means that a removed server is wanted again.
            - name: LIFTBRIDGE_CLUSTERING_REJOIN
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            # An upgrade stops the next server only when the last one has caught up.
            - {name: LIFTBRIDGE_CLUSTERING_STOP_WAIT, value: {{ .Values.waitForReplicasSeconds }}s}
            - name: LIFTBRIDGE_CLUSTERING_RAFT_BOOTSTRAP_PEERS
              value: {{ include "liftbridge.bootstrapPeers" . | quote }}
            - name: LIFTBRIDGE_NATS_SERVERS
              value: {{ include "liftbridge.natsServers" . | quote }}
            {{- with $natsLogin }}
            - name: LIFTBRIDGE_NATS_USER
              valueFrom: {secretKeyRef: {name: {{ . }}, key: user}}
            - {name: LIFTBRIDGE_NATS_PASSWORD_FILE, value: /etc/liftbridge/nats/password}
            {{- end }}
            {{- if $natsTls }}
            - {name: LIFTBRIDGE_NATS_TLS_CA, value: /etc/liftbridge/nats-tls/ca.crt}
            {{- end }}
            {{- if $admin }}
            - {name: LIFTBRIDGE_TLS_CLIENT_AUTHZ_ENABLED, value: "true"}
            - {name: LIFTBRIDGE_HTTP_AUTHZ_ENABLED, value: "true"}
            - {name: LIFTBRIDGE_CLIENT_TOKEN_FILE, value: /etc/liftbridge/admin/token}
            {{- end }}
            # For commands in the container.
            - {name: LIFTBRIDGE_CLIENT_SERVER, value: "$(LIFTBRIDGE_HOST):9292"}
            {{- if $tls }}
            - {name: LIFTBRIDGE_TLS_CERT, value: /etc/liftbridge/tls/tls.crt}
            - {name: LIFTBRIDGE_TLS_KEY, value: /etc/liftbridge/tls/tls.key}
            - {name: LIFTBRIDGE_CLUSTERING_TLS_CA, value: /etc/liftbridge/tls/ca.crt}
            - {name: LIFTBRIDGE_CLIENT_TLS_CA, value: /etc/liftbridge/tls/ca.crt}
            - {name: LIFTBRIDGE_CLIENT_TLS_CERT, value: /etc/liftbridge/tls/tls.crt}
            - {name: LIFTBRIDGE_CLIENT_TLS_KEY, value: /etc/liftbridge/tls/tls.key}
            {{- end }}
            {{- if and $tls $transition.acceptPlaintext }}
            - {name: LIFTBRIDGE_TRANSITION_ACCEPT_PLAINTEXT, value: "true"}
            {{- end }}
            {{- if $transition.oldSecret }}
            - {name: LIFTBRIDGE_TRANSITION_OLD_SECRET_FILE, value: /etc/liftbridge/old-cluster/secret}
            {{- end }}
            {{- with .Values.encryption.existingSecret }}
            - name: LIFTBRIDGE_ENCRYPTION_KEY
              valueFrom: {secretKeyRef: {name: {{ . }}, key: key}}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- include "liftbridge.withTexts" . | nindent 12 }}
            {{- end }}
          # The endpoint answers from the start, also while the server waits for NATS or for the others.
          livenessProbe:
            httpGet: {path: /healthz, port: http{{ if $admin }}, scheme: HTTPS{{ end }}}
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http{{ if $admin }}, scheme: HTTPS{{ end }}}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec:
                # Meanwhile, Kubernetes sends new connections elsewhere.
                command: [sleep, "3"]
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/liftbridge}
            - {name: config, mountPath: /etc/liftbridge/liftbridge.yaml, subPath: liftbridge.yaml, readOnly: true}
            - {name: cluster, mountPath: /etc/liftbridge/cluster, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if $transition.oldSecret }}
            - {name: old-cluster, mountPath: /etc/liftbridge/old-cluster, readOnly: true}
            {{- end }}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/liftbridge/tls, readOnly: true}
            {{- end }}
            {{- if $natsLogin }}
            - {name: nats, mountPath: /etc/liftbridge/nats, readOnly: true}
            {{- end }}
            {{- if $natsTls }}
            - {name: nats-tls, mountPath: /etc/liftbridge/nats-tls, readOnly: true}
            {{- end }}
            {{- if $admin }}
            - {name: admin, mountPath: /etc/liftbridge/admin, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: cluster
          secret: {secretName: {{ include "liftbridge.clusterSecret" . }}, defaultMode: 0440}
        {{- with $transition.oldSecret }}
        - name: old-cluster
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        - name: tmp
          emptyDir: {}
        {{- if $readNode }}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
        {{- with $tls }}
        - name: tls
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- with $natsLogin }}
        - name: nats
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- with $natsTls }}
        - name: nats-tls
          secret: {secretName: {{ . }}, defaultMode: 0440, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- with $admin }}
        - name: admin
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- $volume := include "liftbridge.volume" . | fromYaml }}
        {{- with $volume.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ $volume.size }}}
---
# Nodes are drained one server at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
