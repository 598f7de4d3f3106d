{{/* The beginning of all names. A pod's name must leave room for the hash of its revision. */}}
{{- define "pando.name" -}}
{{- $name := contains "pando" .Release.Name | ternary .Release.Name (printf "%s-pando" .Release.Name) -}}
{{- if gt (len $name) 40 }}{{ fail "the release's name is too long; use at most 34 characters" }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The same for resources that belong to no namespace. */}}
{{- define "pando.clusterName" -}}
{{ .Release.Namespace }}-{{ include "pando.name" . }}
{{- end }}

{{/* Takes the list of the root and a component's name. */}}
{{- define "pando.labels" -}}
app.kubernetes.io/name: pando
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "pando.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* What every pod has. Links to services would be variables that begin with PANDO_. */}}
{{- define "pando.pod" -}}
enableServiceLinks: false
imagePullSecrets:
  {{- range .Values.image.pullSecrets }}
  - name: {{ quote . }}
  {{- else }} []
  {{- end }}
{{- end }}

{{- define "pando.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "pando.user" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 7420
  runAsGroup: 7420
  fsGroup: 7420
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* What follows the name of a server's pod in its address. */}}
{{- define "pando.addressSuffix" -}}
{{ include "pando.name" . }}-server.{{ .Release.Namespace }}.svc:7420
{{- end }}

{{/* Only the first three servers, so that more servers restart nothing. */}}
{{- define "pando.meta" -}}
{{- if .Values.externalServers -}}
{{ .Values.externalServers }}
{{- else -}}
{{- range $index := until (min 3 .Values.servers.count | int) -}}
{{ if $index }},{{ end }}{{ include "pando.name" $ }}-server-{{ $index }}.{{ include "pando.addressSuffix" $ }}
{{- end -}}
{{- end -}}
{{- end }}

{{- define "pando.variables" -}}
{{- range $name, $value := . }}
- {name: {{ quote $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
{{- end }}
{{- end }}

{{- define "pando.storeSecret" -}}
envFrom:
  {{- with .Values.store.secret }}
  - secretRef: {name: {{ quote . }}}
  {{- else }} []
  {{- end }}
{{- end }}

{{/* The volume for --tls. Takes the list of the root and a role. */}}
{{- define "pando.certificateVolume" -}}
- name: tls
  secret:
    secretName: {{ include "pando.name" (first .) }}-{{ last . }}
    defaultMode: 0400
    items:
      - {key: ca.crt, path: ca.pem}
      - {key: tls.crt, path: cert.pem}
      - {key: tls.key, path: key.pem}
{{- end }}

{{/* Not empty if snapshots are on. */}}
{{- define "pando.hasSnapshots" -}}
{{- $choice := toString .Values.controller.snapshots -}}
{{- if or (eq $choice "true") (and (eq $choice "auto") (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1")) }}yes{{ end -}}
{{- end }}

{{/* The new pod starts beside the old one, and takes the mounts over from it. */}}
{{- define "pando.nodeUpdates" -}}
updateStrategy:
  type: RollingUpdate
  rollingUpdate: {maxSurge: {{ toJson .Values.driver.maxSurge }}, maxUnavailable: 0}
{{- end }}

{{/* What the two pods of each node have in common. */}}
{{- define "pando.nodePod" -}}
{{ include "pando.pod" . }}
automountServiceAccountToken: false
priorityClassName: {{ .Values.driver.priorityClassName | default (include "pando.clusterName" .) }}
# Five minutes to wait for a successor, and as many to store what is written.
terminationGracePeriodSeconds: 600
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .Values.driver.nodeSelector | toJson }}
tolerations: [{operator: Exists}]
{{- end }}

{{/* Nothing restarts these containers but their own end, so there is no probe of liveness. */}}
{{- define "pando.nodeContainer" -}}
{{ include "pando.image" . }}
securityContext: {privileged: true}
startupProbe:
  exec: {command: [test, -e, /tmp/ready]}
  periodSeconds: 1
  timeoutSeconds: 10
  failureThreshold: 86400
{{- end }}
