{{- $name := include "pando.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-store
  labels: {{- include "pando.labels" (list . "store") | nindent 4 }}
  annotations: {{ toJson .Values.store.serviceAccountAnnotations }}
{{- if not .Values.externalServers }}
{{- $labels := include "pando.labels" (list . "server") }}
{{- $meta := include "pando.meta" . }}
{{- if not (regexMatch "^(s3|gs|az)://[^/@]+(/.*)?$" .Values.store.url) }}
{{- fail "store.url must name a bucket; add --set store.url=s3://BUCKET/PREFIX" }}
{{- end }}
{{- if hasKey .Values.storageClasses .Values.servers.storageClass }}
{{- fail "the servers cannot keep their data in Pando; give servers.storageClass a class of disks" }}
{{- end }}
{{- range $class, $settings := .Values.storageClasses }}
{{- if and $settings $settings.default (not $.Values.servers.storageClass) }}
{{- fail (printf "%s is the default storage class, so give servers.storageClass a class of disks" $class) }}
{{- end }}
{{- end }}
{{- $settings := dict "data" "/var/lib/pando/meta" "listen" "0.0.0.0:7420" "tls" "/etc/pando/tls" }}
{{- $settings = merge $settings (dict "join" $meta "founder" (splitList "," $meta | first) "token_file" "/etc/pando/token/token") }}
{{- $settings = merge $settings (dict "object_store" .Values.store.url "http" "0.0.0.0:7480" "http_allow_remote" true) }}
{{- with .Values.store.endpoint }}{{ $_ := set $settings "s3_endpoint" . }}{{ end }}
{{- $settings = mergeOverwrite $settings .Values.servers.settings }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-server
  labels: {{- $labels | nindent 4 }}
data:
  server.toml: |
    {{- range $key, $value := $settings }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-server
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  # The servers must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: meta, port: 7420}
    - {name: http, port: 7480}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-server
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-server
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ $name }}-server
  replicas: {{ .Values.servers.count }}
  # After a stop of all, no server is ready before a second one runs.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.servers.minReadySeconds }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/settings: {{ toJson $settings | sha256sum }}
        prometheus.io/scrape: "true"
        prometheus.io/port: "7480"
    spec:
      {{- include "pando.pod" . | nindent 6 }}
      {{- include "pando.user" . | nindent 6 }}
      serviceAccountName: {{ $name }}-store
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      nodeSelector: {{ toJson .Values.servers.nodeSelector }}
      tolerations: {{ toJson .Values.servers.tolerations }}
      {{- if .Values.servers.onePerNode }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $labels | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        # A strict rule would start no server on nodes that have no zone.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.servers.requireZones | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
      containers:
        - name: server
          {{- include "pando.image" . | nindent 10 }}
          {{- include "pando.unprivileged" . | nindent 10 }}
          {{- include "pando.storeSecret" . | nindent 10 }}
          args: [server, --config, /etc/pando/config/server.toml]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PANDO_ADVERTISE, value: "$(POD_NAME).{{ include "pando.addressSuffix" . }}"}
            - {name: PANDO_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # Kubernetes copies this label from the node since version 1.35.
            - {name: PANDO_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- include "pando.variables" .Values.store.env | nindent 12 }}
          ports:
            - {name: meta, containerPort: 7420}
            - {name: http, containerPort: 7480}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 10
            failureThreshold: 6
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.servers.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/pando}
            - {name: config, mountPath: /etc/pando/config}
            - {name: tls, mountPath: /etc/pando/tls}
            - {name: token, mountPath: /etc/pando/token}
      volumes:
        - name: config
          configMap: {name: {{ $name }}-server}
        - name: token
          secret: {secretName: {{ $name }}-token, defaultMode: 0400}
        {{- include "pando.certificateVolume" (list . "node") | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.servers.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.servers.size }}}
{{- end }}
