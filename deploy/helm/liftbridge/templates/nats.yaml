{{- if .Values.nats.enabled }}
{{- $name := include "liftbridge.natsName" . }}
{{- $labels := printf "%s\napp.kubernetes.io/component: nats" (include "liftbridge.labels" .) }}
{{- $replicas := int .Values.nats.replicas }}
{{- $config := include "liftbridge.natsConfig" . }}
{{- $routesPassword := include "liftbridge.natsRoutesPassword" . }}
{{- $login := include "liftbridge.natsSecret" . }}
{{- $tls := include "liftbridge.natsTlsSecret" . }}
{{- $secure := include "liftbridge.secure" . }}
{{- include "liftbridge.checkNatsPassword" . }}
{{- include "liftbridge.generate" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
data:
  nats-server.conf: |
    {{- $config | nindent 4 }}
---
{{- if $routesPassword }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-routes
  labels: {{- $labels | nindent 4 }}
type: Opaque
data:
  password: {{ $routesPassword | b64enc }}
---
{{- end }}
# For programs that publish.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: client, port: 4222, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-servers
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: client, port: 4222, targetPort: client}
    - {name: cluster, port: 6222, targetPort: cluster}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ $replicas }}
  serviceName: {{ $name }}-servers
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ $config | sha256sum }}
        {{- with get .Values.generated $tls }}
        # NATS does not notice a new certificate, so its pods are replaced.
        checksum/certificate: {{ get .data "tls.crt" | sha256sum }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      {{- with include "liftbridge.scheduling" . | trim }}{{ . | nindent 6 }}{{ end }}
      {{- include "liftbridge.spreading" (dict "values" .Values "labels" $labels) | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        {{- if $tls }}
        fsGroup: 1000
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: nats
          image: {{ .Values.nats.image }}
          command: [nats-server, --config, /etc/nats/nats-server.conf]
          ports:
            - {name: client, containerPort: 4222}
            - {name: cluster, containerPort: 6222}
            {{- if not $secure }}
            - {name: monitor, containerPort: 8222}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- with include "liftbridge.natsMemory" . | int64 }}
            # Otherwise Go lets garbage double the heap.
            - {name: GOMEMLIMIT, value: "{{ div (mul . 4) 5 }}"}
            {{- end }}
            {{- with $login }}
            # NATS reads a variable as a piece of its configuration, where only a text in quotes is always a text.
            - name: LOGIN_USER
              valueFrom: {secretKeyRef: {name: {{ . }}, key: user}}
            - name: LOGIN_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ . }}, key: password}}
            - {name: NATS_USER, value: '"$(LOGIN_USER)"'}
            - {name: NATS_PASSWORD, value: '"$(LOGIN_PASSWORD)"'}
            {{- end }}
            {{- if hasKey .Values.generated $login }}
            {{- range list "publisher" "reader" }}
            - name: {{ upper . }}_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $login }}, key: {{ . }}-password}}
            - {name: NATS_{{ upper . }}_PASSWORD, value: '"$({{ upper . }}_PASSWORD)"'}
            {{- end }}
            {{- end }}
            {{- if $routesPassword }}
            - name: ROUTES_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $name }}-routes, key: password}}
            - {name: NATS_ROUTES_LOGIN, value: '{user: routes, password: "$(ROUTES_PASSWORD)"}'}
            {{- range $number := until $replicas }}
            - name: NATS_ROUTE_{{ $number }}
              value: '"nats://routes:$(ROUTES_PASSWORD)@{{ include "liftbridge.natsRoute" (list $ $number) }}"'
            {{- end }}
            {{- end }}
          livenessProbe:
            {{ include "liftbridge.natsProbe" . }}
            initialDelaySeconds: 10
            periodSeconds: 30
            timeoutSeconds: 5
          readinessProbe:
            {{ include "liftbridge.natsProbe" . }}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec:
                # Clients move to other servers before this one ends.
                command: [nats-server, --signal, ldm=/tmp/nats.pid]
          resources: {{- toYaml .Values.nats.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/nats, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/nats-tls, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: tmp
          emptyDir: {}
        {{- with $tls }}
        - name: tls
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
{{- if $login }}
---
# Another NATS server that joined would let its clients publish and read without a login.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $labels | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- $labels | nindent 14 }}
      ports:
        - {protocol: TCP, port: 6222}
    - ports:
        - {protocol: TCP, port: 1, endPort: 6221}
        - {protocol: TCP, port: 6223, endPort: 65535}
        - {protocol: UDP, port: 1, endPort: 65535}
{{- end }}
{{- end }}

{{- define "liftbridge.checkNatsPassword" -}}
{{- with .Values.nats.existingSecret }}
{{- range $entry, $text := (lookup "v1" "Secret" $.Release.Namespace .).data }}
{{- if and (has $entry (list "user" "password")) (regexMatch "[\"\\\\\n]" (b64dec $text)) }}
{{- fail (printf "nats.existingSecret: the entry %s of the secret %s has a \", a \\ or a line break, which the NATS servers of this chart cannot read; choose another" $entry $.Values.nats.existingSecret) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "liftbridge.natsProbe" -}}
{{- if include "liftbridge.secure" . -}}
exec: {command: [wget, -q, -Y, "off", -O, /dev/null, "http://127.0.0.1:8222/healthz"]}
{{- else -}}
httpGet: {path: /healthz, port: monitor}
{{- end }}
{{- end }}

{{/* Where the NATS server of a number has its port for the others. */}}
{{- define "liftbridge.natsRoute" -}}
{{- $name := include "liftbridge.natsName" (index . 0) }}
{{- with index . 0 -}}
{{ $name }}-{{ index $ 1 }}.{{ $name }}-servers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:6222
{{- end }}
{{- end }}

{{/* The memory limit of a NATS server in bytes, or 0 if it has none. */}}
{{- define "liftbridge.natsMemory" -}}
{{- $limit := ((.Values.nats.resources).limits).memory | default 0 | toString }}
{{- $unit := regexFind "[A-Za-z]*$" $limit }}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- mulf (trimSuffix $unit $limit) (get $units $unit) | int64 }}
{{- end }}

{{- define "liftbridge.natsConfig" -}}
{{- $maxPending := mul 512 1024 1024 }}
{{- with include "liftbridge.natsMemory" . | int64 }}{{ $maxPending = min $maxPending (div . 8) }}{{ end }}
{{- $tls := include "liftbridge.natsTlsSecret" . }}
{{- $pair := "cert_file: /etc/nats-tls/tls.crt, key_file: /etc/nats-tls/tls.key" }}
{{- $name := include "liftbridge.natsName" . -}}
server_name: $POD_NAME
port: 4222
{{- if include "liftbridge.secure" . }}
# This port has no login, and shows subjects and rates.
http: "127.0.0.1:8222"
{{- else }}
http_port: 8222
{{- end }}
{{- if $tls }}
tls { {{ $pair }} }
{{- end }}
pid_file: /tmp/nats.pid
# Bursts wait for the log servers, and slow ones are disconnected after a minute.
# The limit is per connection, and several can be slow at once.
max_pending: {{ $maxPending }}
write_deadline: "60s"
lame_duck_grace_period: "5s"
lame_duck_duration: "30s"
{{- if gt (int .Values.nats.replicas) 1 }}
cluster {
  name: {{ $name }}
  port: 6222
  {{- if $tls }}
  tls { {{ $pair }}, ca_file: /etc/nats-tls/ca.crt }
  {{- end }}
  {{- $login := include "liftbridge.natsRoutesPassword" . }}
  {{- if $login }}
  authorization: $NATS_ROUTES_LOGIN
  {{- end }}
  routes: [
    {{- range $number := until (int .Values.nats.replicas) }}
    {{ if $login }}$NATS_ROUTE_{{ $number }}{{ else }}nats://{{ include "liftbridge.natsRoute" (list $ $number) }}{{ end }}
    {{- end }}
  ]
}
{{- end }}
{{- if .Values.nats.existingSecret }}
authorization { user: $NATS_USER, password: $NATS_PASSWORD }
{{- else if include "liftbridge.natsSecret" . }}
{{- $internal := printf "%s.>" (include "liftbridge.namespace" .) | quote }}
authorization {
  users: [
    {user: $NATS_USER, password: $NATS_PASSWORD}
    {user: publisher, password: $NATS_PUBLISHER_PASSWORD, permissions: {publish: {deny: [{{ $internal }}]}, subscribe: "_INBOX.>"}}
    {user: reader, password: $NATS_READER_PASSWORD, permissions: {publish: {deny: [">"]}, subscribe: {deny: [{{ $internal }}]}}}
  ]
}
{{- end }}
{{- with .Values.nats.extraConfig }}
{{ . }}
{{- end }}
{{- end }}
