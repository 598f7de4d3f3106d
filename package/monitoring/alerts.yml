# Prometheus rules for Pando. docs/operate/alerts.md says what to do about each.
# They tell clusters apart by the label `job`, so give the servers of each cluster one job.
groups:
  - name: pando-cluster
    rules:
      - alert: PandoUnavailable
        # A node that is cut off reports 0 while the others work.
        expr: max by (job) (pando_cluster_available) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A shard has no leader with a majority. Run `pando status`.
          manual: docs/operate/alerts.md#no-majority

      - alert: PandoNoReport
        expr: max by (job) (max_over_time(pando_server_serving[1d])) unless on (job) pando_cluster_available
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No server reports on the cluster. Run `pando status`.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoSeriousProblem
        expr: >-
          max by (job, kind) (pando_problems{
            kind=~"backup-stalled|disk-nearly-full|replica-failed|replicas-differ|segments-damaged|shard-unreadable|store-unusable"
          }) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "`pando status` reports {{ $labels.kind }}."
          manual: "docs/operate/alerts.md#{{ $labels.kind }}"

      - alert: PandoProblem
        # All kinds that no other rule has, also those of later versions.
        expr: >-
          max by (job, kind) (pando_problems{
            kind!~"backup-stalled|disk-nearly-full|replica-failed|replicas-differ|segments-damaged|shard-unreadable|store-unusable",
            kind!~"no-majority|no-leader|node-draining|shard-moving"
          }) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "`pando status` reports {{ $labels.kind }}."
          manual: "docs/operate/alerts.md#{{ $labels.kind }}"

      - alert: PandoChangeUnfinished
        expr: max by (job, kind) (pando_problems{kind=~"node-draining|shard-moving"}) > 0
        for: 60m
        labels: {severity: info}
        annotations:
          summary: "`pando status` has reported {{ $labels.kind }} for an hour."
          manual: "docs/operate/alerts.md#{{ $labels.kind }}"

      - alert: PandoServerCutOff
        # The status misses a cut between two nodes that both reach the one that reports.
        expr: pando_server_leaderless_replicas > 0 and on (job) pando_cluster_available == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not reach the leaders of {{ $value }} of its shards."
          manual: docs/operate/alerts.md#alerts

      - alert: PandoFrequentElections
        expr: max by (job) (changes(pando_server_terms[30m])) > 10
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Shards keep changing their leaders.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoReplicaLags
        expr: max by (job) (pando_cluster_replica_lag_entries) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A replica is {{ $value }} log entries behind. Run `pando shard list`.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoDiskFillsUp
        expr: pando_server_disk_free_bytes / pando_server_disk_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} free.
          manual: docs/operate/alerts.md#disk-nearly-full

      - alert: PandoQuotaNearlyFull
        expr: >-
          max by (job, tenant, directory) (
            pando_quota_used_bytes / pando_quota_limit_bytes > 0.9
            or pando_quota_used_inodes / pando_quota_limit_inodes > 0.9
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A quota is {{ $value | humanizePercentage }} full. Run `pando quota list`.
          manual: docs/operate/alerts.md#alerts

  - name: pando-clients
    rules:
      - alert: PandoStoreErrors
        expr: rate(pando_store_errors_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The object store fails or throttles the requests of {{ $labels.instance }}.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoMountErrors
        # The second line is for errors before a new mount's first scrape.
        expr: >-
          increase(pando_io_errors_total[10m]) > 0
          or (pando_io_errors_total > 0 and time() - pando_start_time_seconds < 600)
        labels: {severity: warning}
        annotations:
          summary: Programs on {{ $labels.instance }} get EIO. The mount's log says why.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoMountCrashed
        expr: increase(pando_mount_crashes_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The mount on {{ $labels.instance }} has crashed and restarted.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoMemoryCritical
        expr: pando_memory_level == 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The mount on {{ $labels.instance }} is slow, because memory is critically short.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoUploadsStall
        expr: pando_staging_oldest_seconds > 900
        labels: {severity: warning}
        annotations:
          summary: Bytes have waited on the staging disk of {{ $labels.instance }} for {{ $value | humanizeDuration }}.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoStagedBytesLost
        expr: pando_staging_lost_segments_total > 0
        labels: {severity: critical}
        annotations:
          summary: Segments are missing or damaged on the staging disk of {{ $labels.instance }}.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoCertificateEnds
        expr: pando_certificate_end_time_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}.
          manual: docs/operate/alerts.md#alerts

      - alert: PandoGatewayErrors
        expr: rate(pando_s3_failed_requests_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The S3 gateway on {{ $labels.instance }} answers with server errors.
          manual: docs/operate/alerts.md#alerts
