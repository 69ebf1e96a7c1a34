# Alert rules for Prometheus. Load them with: rule_files: [alerts.yaml]
# The name of the scrape job must contain "etcd" or "kv".
groups:
  - name: kv
    rules:
      - alert: NoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader and cannot process writes"
          description: "Run kv doctor to find the members that are down, and start them. A majority must run."

      - alert: MajorityAtRisk
        expr: sum by (job) (up{job=~".*(etcd|kv).*"}) <= floor(count by (job) (up{job=~".*(etcd|kv).*"}) / 2) + 1 < count by (job) (up{job=~".*(etcd|kv).*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Only {{ $value }} members of {{ $labels.job }} are up: the cluster has lost its majority, or will lose it with the next failure"
          description: "Start the other members, or replace them: docs/guides/members.md"

      # Clusters can share their ID, but not their incarnation. A member reports 0 until it has joined.
      - alert: TwoClusters
        expr: count by (job) (count by (job, incarnation) (kv_cluster_incarnation{incarnation!="0"})) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The members of {{ $labels.job }} belong to {{ $value }} different clusters"
          description: "Delete nothing: each may have writes that the other lacks. Run kv doctor with all members in --endpoints: docs/guides/outage.md"

      # Unlike TwoClusters, this fires if only one of the two is scraped.
      - alert: OtherCluster
        expr: max by (job, peer_urls) (kv_other_cluster) == 1  # the series exists only then
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Another cluster runs beside {{ $labels.job }}, at {{ $labels.peer_urls }}"
          description: "Delete nothing: each may have writes that the other lacks. Run kv doctor: docs/guides/outage.md"

      - alert: WritesFail
        expr: rate(etcd_server_proposals_failed_total[2m]) > 0
        for: 3m  # longer than the window, so that one election does not raise it
        labels: {severity: critical}
        annotations:
          summary: "Writes at {{ $labels.instance }} keep failing or timing out"
          description: "Run kv doctor to find the cause and a fix: docs/guides/outage.md"

      # The second condition excludes peers that are down or were removed.
      - alert: BrokenLink
        expr: etcd_network_active_peers == 0 and on (job, Remote) label_replace(etcd_server_id, "Remote", "$1", "server_id", "(.+)")
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach member {{ $labels.Remote }}, although both run"
          description: "Run kv doctor to see which member reaches which: docs/guides/outage.md"

      - alert: SpaceRunsOut
        expr: etcd_mvcc_db_total_size_in_use_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota; at 100%, the cluster rejects writes"
          description: "Find large keys with kv du. Compact old revisions, delete keys, or increase --quota-backend-bytes: docs/guides/monitoring.md"

      - alert: Stalled
        expr: kv_stalled == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} makes no progress"
          description: "Its log says what waits. Check its disks: docs/guides/monitoring.md"

      - alert: DiskFull
        expr: kv_disk_free_bytes < 1e9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free"
          description: "Delete other files, or enlarge the disk: docs/guides/monitoring.md"

      - alert: MemoryFull
        expr: kv_memory_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes for lack of memory"
          description: "Raise --memory-limit, or delete keys and compact: docs/limits.md"

      - alert: Alarm
        expr: etcd_debugging_server_alarms > 0  # only exists while an alarm is raised
        labels: {severity: critical}
        annotations:
          summary: "Alarm {{ $labels.alarm_type }} for member {{ $labels.server_id }}"
          description: "Run kv doctor to find the cause and a fix."

      - alert: LeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had {{ $value | humanize }} leader changes in an hour"
          description: "Check the members for slow disks, a slow network, and high CPU load."

      - alert: SlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} to sync a write"
          description: "Every write waits for the disk. Move other programs to another disk, or use a faster one. Measure it with kv ctl check perf."

      - alert: CertificateEnds
        expr: kv_tls_certificate_days_left < 21  # only exists with TLS
        labels: {severity: warning}
        annotations:
          summary: "Certificate {{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanize }} days"
          description: "Replace the file. No restart is needed: docs/guides/certificates.md"

      - alert: ArchiveLags
        expr: kv_archive_lag_seconds > 300  # only exists with kv archive run
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The archive of {{ $labels.instance }} lacks the writes of the last {{ $value | humanizeDuration }}"
          description: "Read the archiver's log: it cannot reach the cluster or the store. docs/guides/backup.md"

      - alert: ArchiverGone
        expr: present_over_time(kv_archive_lag_seconds[1d]) and on() absent(kv_archive_lag_seconds)  # only exists with kv archive run
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The archiver {{ $labels.instance }} has stopped, and no other one runs"
          description: "Start kv archive run. Until then, new writes have no backup."

      - alert: ArchiveUntested
        expr: time() - kv_archive_last_verified_timestamp_seconds > 26 * 3600  # only exists with kv archive run
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "No test restore of {{ $labels.instance }} has passed for a day"
          description: "Run kv archive status, and read the archiver's log. Its TMPDIR may be full."

      - alert: ArchiveTestFailed
        expr: kv_archive_damaged_chains > 0  # only exists with kv archive run
        labels: {severity: critical}
        annotations:
          summary: "A part of the archive of {{ $labels.instance }} cannot be restored"
          description: "kv archive status names the chain and the object. docs/guides/backup.md"
