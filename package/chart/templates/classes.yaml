{{- $labels := include "pando.labels" (list . "class") }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote .Values.driver.name }}
  labels: {{- $labels | nindent 4 }}
spec:
  attachRequired: false
  # The driver then learns of an inline volume, and refuses it too.
  podInfoOnMount: true
  # With an inline volume, a pod could choose its path and its tenant.
  volumeLifecycleModes: [Persistent]
  # Otherwise the kubelet changes the owner of every file at each start of a pod.
  fsGroupPolicy: None
{{- range $class, $settings := .Values.storageClasses }}
{{- if kindIs "map" $settings }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $class }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ $settings.default | default false | quote }}
provisioner: {{ quote $.Values.driver.name }}
allowVolumeExpansion: true
reclaimPolicy: {{ $settings.reclaimPolicy | default "Delete" }}
mountOptions: {{ $settings.mountOptions | default list | toJson }}
{{- $parameters := pick $settings "tenant" "owner" "mode" }}
{{- with $settings.tenant }}
{{- $_ := set $parameters "csi.storage.k8s.io/node-publish-secret-name" (printf "%s-tenant-%s" (include "pando.name" $) .) }}
{{- $_ := set $parameters "csi.storage.k8s.io/node-publish-secret-namespace" $.Release.Namespace }}
{{- end }}
{{- /* Kubernetes would take an empty map for a change, which it refuses at an upgrade. */}}
{{- with $parameters }}
parameters: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
{{- if include "pando.hasSnapshots" . }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ include "pando.name" . }}
  labels: {{- $labels | nindent 4 }}
  annotations: {snapshot.storage.kubernetes.io/is-default-class: "true"}
driver: {{ quote .Values.driver.name }}
deletionPolicy: Delete
{{- end }}
