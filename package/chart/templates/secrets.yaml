{{- /* A Secret that exists keeps its content. One that was deleted is made again, with the same CA. */ -}}
{{- $name := include "pando.name" . }}
{{- if and .Values.externalServers .Values.secrets.generate }}
{{- fail (printf "with externalServers, set secrets.generate=false, and make the Secrets %s-admin and %s-client" $name $name) }}
{{- end }}
{{- if .Values.secrets.generate }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name)).data }}
{{- $storedToken := (lookup "v1" "Secret" .Release.Namespace (printf "%s-token" $name)).data }}
{{- if and .Release.IsUpgrade (lookup "v1" "Namespace" "" .Release.Namespace) (not (and $stored $storedToken)) }}
{{- fail (printf "the Secret %s-ca or %s-token is missing, and a new one would not fit the cluster; restore it from your copy" $name $name) }}
{{- end }}
{{- $ca := dict }}
{{- if $stored }}
{{- $ca = buildCustomCert (index $stored "tls.crt") (index $stored "tls.key") }}
{{- else }}
{{- $ca = genCAWithKey "Pando CA" 3650 (genPrivateKey "ecdsa") }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ca
  labels: {{- include "pando.labels" (list . "secret") | nindent 4 }}
  # The servers' disks outlive the release, too.
  annotations: {helm.sh/resource-policy: keep}
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-token
  labels: {{- include "pando.labels" (list . "secret") | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  token: {{ $storedToken.token | default (randAlphaNum 40 | b64enc) }}
{{- $roles := dict "node" "node.pando" "admin" "admin.pando" "client" "client.pando" }}
{{- range .Values.storageClasses }}
{{- if and . .tenant }}
{{- $_ := set $roles (printf "tenant-%s" .tenant) (printf "%s.client.pando" .tenant) }}
{{- end }}
{{- end }}
{{- range $role, $holder := $roles }}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace (printf "%s-%s" $name $role)).data }}
{{- if not (and $stored $data) }}
{{- $made := genSignedCertWithKey $holder nil (list $holder) (int $.Values.secrets.validDays) $ca (genPrivateKey "ecdsa") }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $made.Cert) "tls.key" (b64enc $made.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-{{ $role }}
  labels: {{- include "pando.labels" (list $ "secret") | nindent 4 }}
  {{- if hasPrefix "tenant-" $role }}
  # The tenant's volumes name it, also after their class is gone.
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
type: kubernetes.io/tls
data: {{ toJson $data }}
{{- end }}
{{- end }}
