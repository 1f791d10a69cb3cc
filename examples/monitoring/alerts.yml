# Alerts for a Coterie cluster. `coterie doctor URL` diagnoses the cause of each alert.
groups:
  - name: coterie
    rules:
      - alert: CoterieMemberDown
        expr: up{job="coterie"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The member at {{ $labels.instance }} does not answer."
      - alert: CoterieNoMajority
        expr: coterie_has_majority == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.member }} reaches no majority, so its clients cannot write."
      - alert: CoterieStoreFull
        expr: coterie_store_alarm == 1
        labels: { severity: critical }
        annotations:
          summary: "The store has reached its quota, and refuses new data."
      - alert: CoterieStoreNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The store uses {{ $value | humanizePercentage }} of its quota."
      - alert: CoterieDiskNearlyFull
        expr: coterie_disk_free_bytes < 1e9 or predict_linear(coterie_disk_free_bytes[6h], 24 * 3600) < 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.member }} is nearly full, or will be within a day. A member stops when its disk is full."
      - alert: CoterieManyElections
        expr: increase(etcd_server_leader_changes_seen_total[15m]) >= 4
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} elections in 15 minutes: machines pause, or their network is slow."
      - alert: CoterieMemberBehind
        expr: max by (job) (etcd_server_proposals_committed_total) - on (job) group_right () etcd_server_proposals_applied_total > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} is {{ $value }} entries behind."
      - alert: CoterieFewFileDescriptors
        expr: process_open_fds{job="coterie"} / process_max_fds{job="coterie"} > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The process at {{ $labels.instance }} is running out of file descriptors, and will soon refuse connections."
      - alert: CoterieCertificateExpires
        expr: coterie_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.member }} has {{ $value | humanizeDuration }} left."
      - alert: CoterieSlowDisk
        expr: coterie_disk_sync_seconds > 0.2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.member }} takes {{ $value }} s to sync."
      - alert: CoterieWrongClock
        expr: abs(coterie_clock_skew_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.member }} differs from those of most voters by {{ $value }} s."
      - alert: CoterieTimeUnknown
        expr: coterie_has_majority == 1 unless coterie_clock_skew_seconds
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} finds no majority of voters whose clocks agree."
      - alert: CoterieArchiveStopped
        expr: max by (job) (coterie_archive_runs) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Nothing is archived. Changes are lost for the archive when the cluster discards its history."
      - alert: CoterieArchiveGap
        expr: max by (job) (coterie_archive_has_gap) == 1
        labels: { severity: warning }
        annotations:
          summary: "Changes are missing in the archive."
