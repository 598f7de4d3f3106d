# Settings of Pando's chart. The manual's page "Kubernetes" explains them.

image:
  # Where you have pushed the image that `./dev package` makes.
  repository: pando
  # Default: the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

store:
  # Required: s3://BUCKET[/PREFIX], or the same with gs:// or az://. One cluster for each prefix.
  url: ""
  # For an S3-compatible store.
  endpoint: ""
  # A Secret whose keys are the cloud's variables, like AWS_ACCESS_KEY_ID. Servers and mounts get it.
  secret: ""
  # Further variables for servers and mounts, like AWS_REGION.
  env: {}
  # For their service account, if the cloud gives credentials by it.
  serviceAccountAnnotations: {}

# HOST:PORT of servers outside Kubernetes, separated by commas. The chart then starts none, and
# needs `secrets.generate: false`.
externalServers: ""

secrets:
  # Makes a CA, certificates and the cluster's token at the first install, and keeps them.
  # Use false with tools that run `helm template`, which would make new ones each time.
  generate: true
  validDays: 1825

servers:
  count: 3
  # The storage class of their disks, which must not be one of Pando. Default: the cluster's.
  storageClass: ""
  size: 100Gi
  # Keys of server.toml, like cache_memory or backup_keep.
  settings: {}
  # The pause between two restarts in an upgrade. Mounts need it to learn a pod's new address, so
  # keep it as long as the cluster's DNS keeps an answer.
  minReadySeconds: 30
  # False permits several servers on one node, whose failure then stops the cluster.
  onePerNode: true
  # True puts them into different zones or leaves them pending. False only prefers that.
  requireZones: false
  resources:
    requests: {cpu: "1", memory: 2Gi}
  nodeSelector: {}
  tolerations: []

mounts:
  # The buffers of each mount, unless its volumes have the option memory_max.
  memoryMax: 2G
  # Request more memory than the mounts of one node use together.
  resources:
    requests: {cpu: 500m, memory: 2560Mi}
  # Folders on each node for the options local_cache, and staging or staged. Use a fast disk.
  cacheDir: /var/lib/pando/cache
  stagingDir: /var/lib/pando/staging
  # Variables of `pando mount` and `pando csi mounts`, like PANDO_LOG.
  env: {}

driver:
  # A second release in one Kubernetes cluster needs another name.
  name: csi.pando
  kubeletDir: /var/lib/kubelet
  # The nodes whose pods can have volumes. Default: all.
  nodeSelector: {}
  # The nodes that are upgraded at a time.
  maxSurge: 10%
  # Default: a high class that preempts no pod. With system-node-critical, an upgrade on a full
  # node would end a job.
  priorityClassName: ""
  resources:
    requests: {cpu: 10m, memory: 32Mi}

controller:
  # `auto` turns snapshots on if Kubernetes has the VolumeSnapshot resources.
  snapshots: auto
  provisionerImage: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizerImage: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotterImage: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  resources:
    requests: {cpu: 20m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []

# By name. Each may have: tenant, owner, mode, mountOptions, reclaimPolicy, default.
storageClasses:
  pando: {}
