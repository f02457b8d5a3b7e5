{{/*
"true" if the release has TLS and logins everywhere, otherwise empty. A new release has them, and an upgrade keeps what
the release has, because the change would lock out its clients.
*/}}
{{- define "liftbridge.secure" -}}
{{- if not (hasKey .Values "isSecure") }}
{{- $name := include "liftbridge.name" . }}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | default (lookup "v1" "ConfigMap" .Release.Namespace $name) }}
{{- $was := eq (get (($old.metadata).annotations | default dict) "liftbridge/secure") "true" }}
{{- $is := or $was (not $old) }}
{{- if kindIs "bool" .Values.secure }}
{{- $is = .Values.secure }}
{{- if and $old (ne $is $was) (not .Values.upgradeWhileDown) }}
{{- fail (printf "secure=%t locks out the clients of this release, and its old and new pods cannot connect to each other. Remove the value, or accept an outage with --set upgradeWhileDown=true and then delete all pods (see docs/operations/security.md)" $is) }}
{{- end }}
{{- else if and (not $old) (not (include "liftbridge.clusterSecretText" .)) }}
{{- fail "clusterSecret.existingSecret cannot be read, as when Argo CD renders the chart, so it is unknown whether the release exists. Set secure=false for a release from before 0.10.0, and secure=true for a new one" }}
{{- end }}
{{- $_ := set .Values "isSecure" $is }}
{{- end }}
{{- if .Values.isSecure }}true{{ end }}
{{- end }}

{{/* The annotation by which the next upgrade recognizes a secure release. */}}
{{- define "liftbridge.secureMark" -}}
{{- if include "liftbridge.secure" . }}
annotations: {liftbridge/secure: "true"}
{{- end }}
{{- end }}

{{/* The names of the Secrets in use, whether they are yours or generated. Each is empty if there is none. */}}
{{- define "liftbridge.tlsSecret" -}}
{{- if .Values.tls.existingSecret }}{{ .Values.tls.existingSecret }}
{{- else if include "liftbridge.secure" . }}{{ include "liftbridge.name" . }}-tls{{ end }}
{{- end }}

{{- define "liftbridge.adminSecret" -}}
{{- if include "liftbridge.secure" . }}{{ (.Values.admin).existingSecret | default (printf "%s-admin" (include "liftbridge.name" .)) }}
{{- else if (.Values.admin).existingSecret }}{{ fail "admin.existingSecret would protect nothing without secure=true; set both, or neither" }}{{ end }}
{{- end }}

{{- define "liftbridge.natsSecret" -}}
{{- if .Values.nats.existingSecret }}{{ .Values.nats.existingSecret }}
{{- else if and .Values.nats.enabled (not .Values.nats.allowAnonymous) (include "liftbridge.secure" .) }}{{ include "liftbridge.natsName" . }}-login{{ end }}
{{- end }}

{{- define "liftbridge.natsTlsSecret" -}}
{{- if .Values.nats.tlsSecret }}{{ .Values.nats.tlsSecret }}
{{- else if and .Values.nats.enabled (include "liftbridge.secure" .) }}{{ include "liftbridge.natsName" . }}-tls{{ end }}
{{- end }}

{{- define "liftbridge.namespace" -}}
{{- $settings := include "liftbridge.config" . | fromYaml }}
{{- range .Values.extraEnv }}{{ if eq .name "LIFTBRIDGE_CLUSTERING_NAMESPACE" }}{{ $_ := set $settings "clustering.namespace" .value }}{{ end }}{{ end }}
{{- get $settings "clustering.namespace" | default "liftbridge-default" }}
{{- end }}

{{/*
Sets .Values.generated to the Secrets of a secure release that are not yours, each with `data` and `annotations`. What
exists is kept. This runs once, because several templates need the same random values.
*/}}
{{- define "liftbridge.generate" -}}
{{- if not (hasKey .Values "generated") }}
{{- $made := dict }}
{{- $_ := set .Values "generated" $made }}
{{- if include "liftbridge.secure" . }}
{{- $needed := list }}
{{- if not (.Values.admin).existingSecret }}
{{- $needed = append $needed "admin.existingSecret" }}
{{- $token := printf "lbt_%s" (randAlphaNum 43) }}
{{- $line := printf "admin never sha256:%s admin\n" (sha256sum $token) }}
{{- include "liftbridge.keep" (list . (include "liftbridge.adminSecret" .) (dict "token" $token "admin-tokens" $line)) }}
{{- end }}
{{- if and (include "liftbridge.natsSecret" .) (not .Values.nats.existingSecret) }}
{{- $needed = append $needed "nats.existingSecret" }}
{{- $login := dict "user" "server" }}
{{- range list "password" "publisher-password" "reader-password" }}{{ $_ := set $login . (randAlphaNum 43) }}{{ end }}
{{- include "liftbridge.keep" (list . (include "liftbridge.natsSecret" .) $login) }}
{{- end }}
{{- if not .Values.tls.existingSecret }}
{{- $needed = append $needed "tls.existingSecret" }}
{{- $hosts := list "localhost" "127.0.0.1" }}
{{- range compact (append ((.Values.external).addresses | default list) (.Values.external).address) }}
{{- $hosts = append $hosts (regexReplaceAll ":[0-9]+$" . "" | trimAll "[]") }}
{{- end }}
{{- include "liftbridge.issue" (list . (include "liftbridge.name" .) $hosts) }}
{{- end }}
{{- if and .Values.nats.enabled (not .Values.nats.tlsSecret) }}
{{- $needed = append $needed "nats.tlsSecret" }}
{{- include "liftbridge.issue" (list . (include "liftbridge.natsName" .) (list "localhost" "127.0.0.1")) }}
{{- end }}
{{- if and $needed (not (include "liftbridge.clusterSecretText" .)) }}
{{- fail (printf "clusterSecret.existingSecret cannot be read, as when Argo CD renders the chart, so generated secrets would change every time. Create that Secret first, or also set %s" (join ", " $needed)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Adds a Secret with the entries that it has, or else with new ones. Takes the chart, its name and the new entries. */}}
{{- define "liftbridge.keep" -}}
{{- $chart := index . 0 }}
{{- $data := (lookup "v1" "Secret" $chart.Release.Namespace (index . 1)).data | default dict }}
{{- if not $data }}{{ range $entry, $text := index . 2 }}{{ $_ := set $data $entry (b64enc $text) }}{{ end }}{{ end }}
{{- $_ := set $chart.Values.generated (index . 1) (dict "data" $data) }}
{{- end }}

{{/*
Adds the certificate for a StatefulSet and its services, and the CA. Takes the chart, the set's name and more hosts.
An upgrade issues a new certificate if the hosts have changed, or less than 90 of its 365 days are left.
*/}}
{{- define "liftbridge.issue" -}}
{{- $chart := index . 0 }}
{{- $name := index . 1 }}
{{- $namespace := $chart.Release.Namespace }}
{{- $domain := printf "%s.svc.%s" $namespace $chart.Values.clusterDomain }}
{{- $own := list (printf "*.%s-servers.%s" $name $domain) $name (printf "%s.%s" $name $namespace) (printf "%s.%s.svc" $name $namespace) (printf "%s.%s" $name $domain) }}
{{- $hosts := concat $own (index . 2) | uniq }}
{{- $caName := printf "%s-ca" (include "liftbridge.name" $chart) }}
{{- if not (hasKey $chart.Values.generated $caName) }}
{{- $new := dict }}
{{- if not (lookup "v1" "Secret" $namespace $caName) }}
{{- with genCA (printf "liftbridge CA %s" (randAlphaNum 8)) 3650 }}{{ $new = dict "ca.crt" .Cert "ca.key" .Key }}{{ end }}
{{- end }}
{{- include "liftbridge.keep" (list $chart $caName $new) }}
{{- /* Like the volumes, the CA outlasts `helm uninstall`, so that clients still trust a new installation. */}}
{{- $_ := set (get $chart.Values.generated $caName) "annotations" (dict "helm.sh/resource-policy" "keep") }}
{{- end }}
{{- $ca := (get $chart.Values.generated $caName).data }}
{{- $old := lookup "v1" "Secret" $namespace (printf "%s-tls" $name) }}
{{- $data := $old.data | default dict }}
{{- $notes := pick (($old.metadata).annotations | default dict) "liftbridge/hosts" "liftbridge/renew-after" }}
{{- if or (ne (get $notes "liftbridge/hosts") (join "," $hosts)) (ne (get $data "ca.crt") (get $ca "ca.crt")) (le (get $notes "liftbridge/renew-after") (now | date "2006-01-02")) }}
{{- $addresses := list }}
{{- $names := list }}
{{- range $hosts }}{{ if regexMatch "^[0-9.]+$|:" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end }}{{ end }}
{{- $issued := genSignedCert $name $addresses $names 365 (buildCustomCert (get $ca "ca.crt") (get $ca "ca.key")) }}
{{- $data = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) "ca.crt" (get $ca "ca.crt") }}
{{- $notes = dict "liftbridge/hosts" (join "," $hosts) "liftbridge/renew-after" (now | dateModify "6600h" | date "2006-01-02") }}
{{- end }}
{{- $_ := set $chart.Values.generated (printf "%s-tls" $name) (dict "data" $data "annotations" $notes) }}
{{- end }}
