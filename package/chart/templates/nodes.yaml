{{- /* Two pods on each node. Each holds the mounts' descriptors, so either can be replaced or crash. */ -}}
{{- $name := include "pando.name" . }}
{{- $kubelet := .Values.driver.kubeletDir }}
{{- $common := dict "PANDO_CSI_DRIVER" .Values.driver.name "PANDO_CSI_KUBELET_DIR" $kubelet "PANDO_CSI_READY_FILE" "/tmp/ready" }}
{{- if not .Values.driver.priorityClassName }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "pando.clusterName" . }}
  labels: {{- include "pando.labels" (list . "node") | nindent 4 }}
description: Pando's pods on each node. An upgrade waits for free resources instead of ending a job.
value: 1000000000
preemptionPolicy: Never
{{- end }}
---
{{- $labels := include "pando.labels" (list . "node") }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-node
  labels: {{- $labels | nindent 4 }}
spec:
  {{- include "pando.nodeUpdates" . | nindent 2 }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "pando.nodePod" . | nindent 6 }}
      containers:
        - name: node
          {{- include "pando.nodeContainer" . | nindent 10 }}
          args: [csi, node]
          env:
            - {name: PANDO_CSI_NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- include "pando.variables" $common | nindent 12 }}
          resources: {{ toJson .Values.driver.resources }}
          volumeMounts:
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
      volumes:
        - name: kubelet
          hostPath: {path: {{ quote $kubelet }}, type: Directory}
---
{{- $labels = include "pando.labels" (list . "mounts") }}
{{- $own := dict "PANDO_META" (include "pando.meta" .) "PANDO_TLS" "/etc/pando/tls" "PANDO_MEMORY_MAX" .Values.mounts.memoryMax }}
{{- $own = merge $own (dict "PANDO_CSI_CACHE_DIR" .Values.mounts.cacheDir "PANDO_CSI_STAGING_DIR" .Values.mounts.stagingDir) }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-mounts
  labels: {{- $labels | nindent 4 }}
spec:
  {{- include "pando.nodeUpdates" . | nindent 2 }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "pando.nodePod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-store
      # A mount reads the groups and the signals of its callers in /proc.
      hostPID: true
      # It needs the node's speed, its name, and its address in a cache group.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - name: mounts
          {{- include "pando.nodeContainer" . | nindent 10 }}
          {{- include "pando.storeSecret" . | nindent 10 }}
          args: [csi, mounts]
          env:
            - {name: PANDO_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- include "pando.variables" (mergeOverwrite $own $common .Values.store.env .Values.mounts.env) | nindent 12 }}
          resources: {{ toJson .Values.mounts.resources }}
          volumeMounts:
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: cache, mountPath: {{ quote .Values.mounts.cacheDir }}}
            - {name: staging, mountPath: {{ quote .Values.mounts.stagingDir }}}
            - {name: tls, mountPath: /etc/pando/tls}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: kubelet
          hostPath: {path: {{ quote $kubelet }}, type: Directory}
        - name: cache
          hostPath: {path: {{ quote .Values.mounts.cacheDir }}, type: DirectoryOrCreate}
        - name: staging
          hostPath: {path: {{ quote .Values.mounts.stagingDir }}, type: DirectoryOrCreate}
        # The keys of tenants stay in memory.
        - name: tmp
          emptyDir: {medium: Memory}
        {{- include "pando.certificateVolume" (list . "client") | nindent 8 }}
