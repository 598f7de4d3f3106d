{{- $name := include "pando.name" . }}
{{- $labels := include "pando.labels" (list . "controller") }}
{{- $sidecars := dict "provisioner" .Values.controller.provisionerImage "resizer" .Values.controller.resizerImage }}
{{- if include "pando.hasSnapshots" . }}{{ $_ := set $sidecars "snapshotter" .Values.controller.snapshotterImage }}{{ end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-controller
  labels: {{- $labels | nindent 4 }}
spec:
  # One process orders all changes of volumes. Running pods do not need it.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {kubectl.kubernetes.io/default-container: pando}
    spec:
      {{- include "pando.pod" . | nindent 6 }}
      {{- include "pando.user" . | nindent 6 }}
      serviceAccountName: {{ $name }}-controller
      nodeSelector: {{ toJson .Values.controller.nodeSelector }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      containers:
        - name: pando
          {{- include "pando.image" . | nindent 10 }}
          {{- include "pando.unprivileged" . | nindent 10 }}
          args: [csi, controller, --socket, /csi/csi.sock]
          # With these, `kubectl exec` runs any command of an administrator.
          env:
            - {name: PANDO_META, value: {{ include "pando.meta" . | quote }}}
            - {name: PANDO_TLS, value: /etc/pando/tls}
            - {name: PANDO_CSI_DRIVER, value: {{ quote .Values.driver.name }}}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /etc/pando/tls}
        {{- range $sidecar, $image := $sidecars }}
        - name: {{ $sidecar }}
          image: {{ quote $image }}
          {{- include "pando.unprivileged" $ | nindent 10 }}
          args: [--csi-address=/csi/csi.sock, --timeout=60s, --leader-election]
          resources: {{ toJson $.Values.controller.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - name: socket
          emptyDir: {}
        {{- include "pando.certificateVolume" (list . "admin") | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-controller
  labels: {{- $labels | nindent 4 }}
---
# What the sidecars need. Pando's own processes never call Kubernetes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "pando.clusterName" . }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "pando.clusterName" . }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ include "pando.clusterName" . }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-controller, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-controller
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-controller
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-controller}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-controller, namespace: {{ quote .Release.Namespace }}}
