{{/* Services have names without dots that begin with a letter. */}}
{{- define "liftbridge.name" -}}
{{- $release := .Release.Name | replace "." "-" | trunc 40 | trimSuffix "-" }}
{{- if regexMatch "^[0-9]" $release }}liftbridge-{{ $release }}
{{- else if contains "liftbridge" .Release.Name }}{{ $release }}
{{- else }}{{ $release }}-liftbridge{{ end }}
{{- end }}

{{/* The name of the NATS servers. With what follows it in names and labels, it has at most 63 characters. */}}
{{- define "liftbridge.natsName" -}}
{{ include "liftbridge.name" . | trunc 47 | trimSuffix "-" }}-nats
{{- end }}

{{/* The volumes that a StatefulSet asks for. Kubernetes refuses to change that, so an upgrade leaves it as it is. */}}
{{- define "liftbridge.volume" -}}
{{- $volume := dict "storageClassName" .Values.persistence.storageClass "size" .Values.persistence.size }}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "liftbridge.name" .)).spec }}
{{- with (first .volumeClaimTemplates).spec }}
{{- $volume = dict "storageClassName" .storageClassName "size" .resources.requests.storage }}
{{- end }}
{{- end }}
{{- toYaml $volume }}
{{- end }}

{{/*
A rollout replaces pods from the highest number down. It ignores the disruption budget, and may ignore that a pod with a
lower number is down. Without a majority there is nothing left to protect, and the upgrade may be the repair.
A terminating pod stays ready, and counts in readyReplicas, until its probe fails, so each pod has to be looked up.
*/}}
{{- define "liftbridge.checkRollout" -}}
{{- $name := include "liftbridge.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and ($set.spec).replicas (not .Values.upgradeWhileDown) }}
{{- $down := list }}
{{- $ready := 0 }}
{{- $endangered := "" }}
{{- $terminating := "" }}
{{- range until (int (min $set.spec.replicas .Values.replicas)) }}
{{- $pod := printf "%s-%d" $name . }}
{{- $found := lookup "v1" "Pod" $.Release.Namespace $pod }}
{{- $isReady := false }}
{{- range ($found.status).conditions }}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}
{{- end }}
{{- if ($found.metadata).deletionTimestamp }}{{ $isReady = false }}{{ $terminating = $pod }}{{ end }}
{{- if $isReady }}
{{- $ready = add1 $ready }}
{{- if $down }}{{ $endangered = $pod }}{{ end }}
{{- else }}
{{- $down = append $down $pod }}
{{- end }}
{{- end }}
{{- if and $terminating (gt $ready (len $down)) }}
{{- fail (printf "%s is terminating, and a rollout could stop another server before it is back. Wait until the pod is ready again, or accept an outage with --set upgradeWhileDown=true" $terminating) }}
{{- end }}
{{- if and $endangered (gt $ready (len $down)) }}
{{- fail (printf "%s is not ready, and a rollout would stop %s too, which can cost the majority. Repair the pod first, or accept an outage with --set upgradeWhileDown=true" (first $down) $endangered) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The new pods need a transport and a cluster secret in common with each pod that is ready now. Otherwise the first new
pod never becomes ready. The pods themselves are looked up, because the previous rollout may be incomplete.
*/}}
{{- define "liftbridge.checkTransition" -}}
{{- $name := include "liftbridge.name" . }}
{{- $transition := .Values.transition | default dict }}
{{- $secret := include "liftbridge.clusterSecret" . }}
{{- $manual := "(see docs/operations/security.md)" }}
{{- if eq $secret ($transition.oldSecret | default "") }}
{{- fail (printf "transition.oldSecret: %s is the current cluster secret; remove this value, or set clusterSecret.existingSecret to a new one" $secret) }}
{{- end }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $set $transition.oldSecret (not (lookup "v1" "Secret" .Release.Namespace $transition.oldSecret)) }}
{{- fail (printf "transition.oldSecret: there is no Secret %s; name the one that the servers had before" $transition.oldSecret) }}
{{- end }}
{{- if and $set (gt (max ($set.spec.replicas | default 0) .Values.replicas) 1) (not .Values.upgradeWhileDown) }}
{{- $env := .Values.extraEnv | default list }}
{{- if include "liftbridge.tlsSecret" . }}{{ $env = append $env (dict "name" "LIFTBRIDGE_TLS_CERT" "value" "set") }}{{ end }}
{{- if $transition.acceptPlaintext }}{{ $env = append $env (dict "name" "LIFTBRIDGE_TRANSITION_ACCEPT_PLAINTEXT" "value" true) }}{{ end }}
{{- $new := include "liftbridge.transports" (dict "env" $env "config" (include "liftbridge.config" .)) }}
{{- $config := get ((lookup "v1" "ConfigMap" .Release.Namespace $name).data | default dict) "liftbridge.yaml" }}
{{- range until (int $set.spec.replicas) }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name .) }}
{{- $isReady := false }}
{{- range ($pod.status).conditions }}{{ if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}{{ end }}
{{- if and $isReady $pod.spec }}
{{- $old := include "liftbridge.transports" (dict "env" (first $pod.spec.containers).env "config" $config) }}
{{- if and (eq $old "plaintext") (eq $new "tls") }}
{{- fail (printf "%s has no TLS yet, so servers that require it could not join. First complete a rollout with --set transition.acceptPlaintext=true %s" $pod.metadata.name $manual) }}
{{- end }}
{{- if and (eq $old "tls") (eq $new "plaintext") }}
{{- fail (printf "%s requires TLS, so servers without it could not join. First complete a rollout with TLS and --set transition.acceptPlaintext=true %s" $pod.metadata.name $manual) }}
{{- end }}
{{- $mounted := dict }}
{{- range $pod.spec.volumes }}{{ $_ := set $mounted .name (.secret).secretName }}{{ end }}
{{- $shared := false }}
{{- range $had := compact (list $mounted.cluster (get $mounted "old-cluster")) }}
{{- range $has := compact (list $secret $transition.oldSecret) }}
{{- $text := ((lookup "v1" "Secret" $.Release.Namespace $has).data).secret }}
{{- if or (eq $had $has) (and $text (eq $text (((lookup "v1" "Secret" $.Release.Namespace $had).data).secret | default ""))) }}{{ $shared = true }}{{ end }}
{{- end }}
{{- end }}
{{- if not $shared }}
{{- fail (printf "%s has another cluster secret, so the new servers could not join. First complete a rollout with --set transition.oldSecret=%s %s" $pod.metadata.name $mounted.cluster $manual) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Whoever can use NATS reads and writes streams, so servers that require a login need one there too. */}}
{{- define "liftbridge.checkNatsLogin" -}}
{{- if and .Values.nats.enabled (not (include "liftbridge.natsSecret" .)) (not .Values.nats.allowAnonymous) }}
{{- $settings := include "liftbridge.config" . | fromYaml }}
{{- range .Values.extraEnv }}{{ $_ := set $settings (trimPrefix "LIFTBRIDGE_" .name | replace "_" "." | lower) .value }}{{ end }}
{{- range list "tls.client.auth.enabled" "tls.client.authz.enabled" }}
{{- if has (get $settings . | toString | lower) (list "1" "t" "true" "y" "yes" "on") }}
{{- fail (printf "%s is set, but every pod could still read and write streams through the NATS servers of the chart; set nats.existingSecret, or accept that with nats.allowAnonymous=true" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* What a server with these variables (`env`) and this file (`config`) accepts: plaintext, tls or both. */}}
{{- define "liftbridge.transports" -}}
{{- $settings := fromYaml .config }}
{{- range .env }}{{ $_ := set $settings (trimPrefix "LIFTBRIDGE_" .name | replace "_" "." | lower) (.value | default .valueFrom) }}{{ end }}
{{- if not (get $settings "tls.cert") }}plaintext
{{- else if eq (toString (get $settings "transition.accept.plaintext") | lower) "true" }}both
{{- else }}tls{{ end }}
{{- end }}

{{- define "liftbridge.labels" -}}
app.kubernetes.io/name: liftbridge
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "liftbridge.image" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion }}
{{- .Values.image.repository }}{{ if hasPrefix "sha256:" $tag }}@{{ else }}:{{ end }}{{ $tag }}
{{- end }}

{{/* Labels, annotations and the like. Kubernetes wants texts, where YAML may read a number or a boolean. */}}
{{- define "liftbridge.texts" -}}
{{- range $name, $value := . }}
{{ $name }}: {{ include "liftbridge.text" $value | quote }}
{{- end }}
{{- end }}

{{- define "liftbridge.text" -}}
{{ if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}

{{/* The same for the entry `value` of each object in a list. */}}
{{- define "liftbridge.withTexts" -}}
{{- $found := list }}
{{- range . }}
{{- $each := deepCopy . }}
{{- if not (kindIs "invalid" .value) }}{{ $_ := set $each "value" (include "liftbridge.text" .value) }}{{ end }}
{{- $found = append $found $each }}
{{- end }}
{{- toYaml $found }}
{{- end }}

{{/* What decides where a pod may run, and with which rights its images are pulled. */}}
{{- define "liftbridge.scheduling" -}}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ .name }}{{ else }}{{ . }}{{ end }}
  {{- end }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- include "liftbridge.texts" . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- include "liftbridge.withTexts" . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "liftbridge.clusterSecret" -}}
{{ .Values.clusterSecret.existingSecret | default (printf "%s-cluster" (include "liftbridge.name" .)) }}
{{- end }}

{{/* The settings of the server with dotted keys, however they are nested in `config`. */}}
{{- define "liftbridge.config" -}}
{{- $settings := dict }}
{{- include "liftbridge.flatten" (dict "from" .Values.config "prefix" "" "into" $settings) }}
{{- range $key, $value := dict "cursors.stream.partitions" 8 "activity.stream.enabled" true }}
{{- if not (hasKey $settings $key) }}{{ $_ := set $settings $key $value }}{{ end }}
{{- end }}
{{- if include "liftbridge.secure" . }}
{{- /* As a variable, this key would make `liftbridge token` in a pod edit the file instead of the cluster. */}}
{{- $isOwn := hasKey $settings "tls.client.authz.tokens" }}
{{- range .Values.extraEnv }}{{ if eq .name "LIFTBRIDGE_TLS_CLIENT_AUTHZ_TOKENS" }}{{ $isOwn = true }}{{ end }}{{ end }}
{{- if $isOwn }}
{{- fail "tls.client.authz.tokens: a secure release has a token file of its own. Put your lines into the entry admin-tokens of admin.existingSecret, or keep your own settings with secure=false" }}
{{- end }}
{{- $_ := set $settings "tls.client.authz.tokens" "/etc/liftbridge/admin/admin-tokens" }}
{{- end }}
{{- toYaml $settings }}
{{- end }}

{{- define "liftbridge.flatten" -}}
{{- range $name, $value := .from }}
{{- $key := printf "%s%s" $.prefix (lower (trim $name)) }}
{{- if kindIs "map" $value }}
{{- include "liftbridge.flatten" (dict "from" $value "prefix" (printf "%s." $key) "into" $.into) }}
{{- else if hasKey $.into $key }}
{{- fail (printf "config: the key %s is given twice, nested and with dots; remove one" $key) }}
{{- else }}
{{- $_ := set $.into $key $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The text of the cluster's secret; empty if it exists where helm cannot read it. */}}
{{- define "liftbridge.clusterSecretText" -}}
{{- if not (hasKey .Values "clusterSecretText") }}
{{- $present := lookup "v1" "Secret" .Release.Namespace (include "liftbridge.clusterSecret" .) }}
{{- $text := "" }}
{{- if $present }}{{ $text = index $present.data "secret" | default "" | b64dec }}
{{- else if not .Values.clusterSecret.existingSecret }}{{ $text = randAlphaNum 48 }}{{ end }}
{{- $_ := set .Values "clusterSecretText" $text }}
{{- end }}
{{- .Values.clusterSecretText }}
{{- end }}

{{/*
The password by which the NATS servers know each other, where they ask everybody for a login. It is generated once,
because NATS servers with different passwords lose their routes. Tools that render the chart without a cluster can
read neither it nor your cluster secret; then only the network policy keeps other NATS servers out.
*/}}
{{- define "liftbridge.natsRoutesPassword" -}}
{{- if and (include "liftbridge.natsSecret" .) (gt (int .Values.nats.replicas) 1) }}
{{- $present := lookup "v1" "Secret" .Release.Namespace (printf "%s-routes" (include "liftbridge.natsName" .)) }}
{{- if $present }}{{ $present.data.password | b64dec }}
{{- else if include "liftbridge.clusterSecretText" . }}{{ randAlphaNum 48 | sha256sum }}{{ end }}
{{- end }}
{{- end }}

{{/* The servers that begin the cluster. It stays the same when more are added, so that the others need no restart. */}}
{{- define "liftbridge.bootstrapPeers" -}}
{{- $name := include "liftbridge.name" . }}
{{- $peers := list }}
{{- range $number := until (int (min 3 .Values.replicas)) }}{{ $peers = append $peers (printf "%s-%d" $name $number) }}{{ end }}
{{- join "," $peers }}
{{- end }}

{{/*
Where clients outside reach each server: at forwarded ports of their own machine, or at `external.addresses` or
`external.address`. The list has forwarded ports for more servers than there are, so that adding one does not restart the
others. The n-th entries of all ids belong together, so `*` needs an entry beside each of the other kinds before its own.
*/}}
{{- define "liftbridge.externalAddresses" -}}
{{- $name := include "liftbridge.name" . }}
{{- $found := list }}
{{- range $number := until (int (max 16 .Values.replicas)) }}
{{- $found = append $found (printf "%s-%d=localhost:%d" $name $number (add 19292 $number)) }}
{{- end }}
{{- with (.Values.external).addresses }}
{{- if lt (len .) (int $.Values.replicas) }}
{{- fail (printf "external.addresses: %d servers need as many addresses, and there are %d" (int $.Values.replicas) (len .)) }}
{{- end }}
{{- range $number, $address := . }}{{ $found = append $found (printf "%s-%d=%s" $name $number $address) }}{{ end }}
{{- end }}
{{- with (.Values.external).address }}
{{- $found = append $found "*=localhost:19292" }}
{{- with $.Values.external.addresses }}{{ $found = append $found (printf "*=%s" (first .)) }}{{ end }}
{{- $found = append $found (printf "*=%s" .) }}
{{- end }}
{{- join "," $found }}
{{- end }}

{{- define "liftbridge.natsServers" -}}
{{- if .Values.nats.enabled }}
{{- $name := include "liftbridge.natsName" . }}
{{- $servers := list }}
{{- range $number := until (int .Values.nats.replicas) }}
{{- $servers = append $servers (printf "nats://%s-%d.%s-servers.%s.svc.%s:4222" $name $number $name $.Release.Namespace $.Values.clusterDomain) }}
{{- end }}
{{- join "," $servers }}
{{- else }}
{{- if not .Values.nats.servers }}{{ fail "nats.servers: name your NATS servers, or set nats.enabled" }}{{ end }}
{{- join "," .Values.nats.servers }}
{{- end }}
{{- end }}

{{/* Keeps the pods with some labels apart, over zones and over nodes. */}}
{{- define "liftbridge.spreading" -}}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ eq ((.values.zones).spread | default "soft") "hard" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    labelSelector:
      matchLabels: {{- .labels | nindent 8 }}
affinity: {{- include "liftbridge.antiAffinity" (dict "mode" .values.antiAffinity "labels" .labels) | nindent 2 }}
{{- end }}

{{- define "liftbridge.antiAffinity" -}}
podAntiAffinity:
  {{- if eq .mode "hard" }}
  requiredDuringSchedulingIgnoredDuringExecution:
    - topologyKey: kubernetes.io/hostname
      labelSelector:
        matchLabels: {{- .labels | nindent 10 }}
  {{- else }}
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- .labels | nindent 12 }}
  {{- end }}
{{- end }}
