# For clients. Each server answers for the whole cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "liftbridge.name" . }}
  labels: {{- include "liftbridge.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- include "liftbridge.texts" . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  ipFamilyPolicy: PreferDualStack
  selector:
    {{- include "liftbridge.labels" . | nindent 4 }}
    app.kubernetes.io/component: server
  ports:
    - {name: grpc, port: 9292, targetPort: grpc, appProtocol: grpc}
---
# Names the servers, also before they are ready: they have to find each other first.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "liftbridge.name" . }}-servers
  labels: {{- include "liftbridge.labels" . | nindent 4 }}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  publishNotReadyAddresses: true
  selector:
    {{- include "liftbridge.labels" . | nindent 4 }}
    app.kubernetes.io/component: server
  ports:
    - {name: grpc, port: 9292, targetPort: grpc}
    - {name: http, port: 9300, targetPort: http}
{{- $name := include "liftbridge.name" . }}
{{- /* The addresses for clients outside, by the pod that each leads to. The empty name stands for any pod. */}}
{{- $external := dict }}
{{- with (.Values.external).address }}{{ $_ := set $external "" . }}{{ end }}
{{- range $number, $address := (.Values.external).addresses }}
{{- $_ := set $external (printf "%s-%d" $name $number) $address }}
{{- end }}
{{- range $pod, $address := $external }}
{{- $host := regexReplaceAll ":[0-9]+$" $address "" | trimAll "[]" }}
{{- $port := regexFind "[0-9]+$" $address | int }}
{{- $isAddress := regexMatch "^[0-9.]+$|:" $host }}
---
# For clients outside of the cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod | default $name }}-external
  labels: {{- include "liftbridge.labels" $ | nindent 4 }}
  {{- $annotations := $.Values.external.annotations }}
  {{- if and (eq $.Values.external.type "LoadBalancer") (not $isAddress) }}
  {{- $annotations = merge (dict) $annotations (dict "external-dns.alpha.kubernetes.io/hostname" $host) }}
  {{- end }}
  {{- with $annotations }}
  annotations: {{- include "liftbridge.texts" . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.external.type }}
  ipFamilyPolicy: PreferDualStack
  {{- if and (eq $.Values.external.type "LoadBalancer") $isAddress }}
  loadBalancerIP: {{ $host | quote }}
  {{- end }}
  selector:
    {{- include "liftbridge.labels" $ | nindent 4 }}
    app.kubernetes.io/component: server
    {{- with $pod }}
    statefulset.kubernetes.io/pod-name: {{ . }}
    {{- end }}
  ports:
    {{- if eq $.Values.external.type "NodePort" }}
    - {name: grpc, port: 9292, targetPort: grpc, nodePort: {{ $port }}, appProtocol: grpc}
    {{- else }}
    - {name: grpc, port: {{ $port }}, targetPort: grpc, appProtocol: grpc}
    {{- end }}
{{- end }}
