# Alerts for Prometheus. docs/operations/monitoring.md says what to do at each, and how to scrape the nodes:
# the job must be named "replog".
groups:
  - name: replog
    rules:
      - alert: ReplogNodeDown
        expr: up{job="replog"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"

      # Of each cluster that had a node to ask within the last hour: where all are gone, no figure
      # says that there is no master.
      - alert: ReplogNoMaster
        expr: >-
          count by (job, namespace, cluster) (last_over_time(up{job="replog"}[1h]))
          unless
          count by (job, namespace, cluster) (replog_is_master * replog_ready == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ or $labels.cluster $labels.job }} takes appends"

      # A copy is stuck where it lacks entries, and its last id (the master's less the lag) stays.
      - alert: ReplogCopyStuck
        expr: >-
          replog_peer_up == 0
          or (
            replog_peer_lag_entries > 0
            and changes((replog_last_id - ignoring (peer) group_right replog_peer_lag_entries)[5m:]) == 0
          )
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} gets no entries from its master {{ $labels.instance }}"

      # Its place is the last id less its lag. Leave out by name those that run once a day.
      - alert: ReplogConsumerStuck
        expr: >-
          replog_consumer_failed_entries > 0
          or (
            replog_consumer_lag_entries > 0
            and changes((replog_committed_id - ignoring (consumer) group_right replog_consumer_lag_entries)[10m:]) == 0
          )
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The consumer {{ $labels.consumer }} stands still, or has set entries aside"

      # Less than 100 MB counts as full: busy nodes write that in seconds.
      - alert: ReplogDiskFills
        expr: predict_linear(replog_disk_free_bytes[6h], 24 * 3600) < 1e8
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day"

      - alert: ReplogDamage
        expr: replog_damaged_entries > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} holds {{ $value }} entries that do not verify"

      # The bound is that of etcd's alert etcdHighFsyncDurations.
      - alert: ReplogSlowSync
        expr: histogram_quantile(0.99, rate(replog_sync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync"

      - alert: ReplogCertificateEnds
        expr: replog_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"

      # For the notary's keeper, not for the administrators of the nodes: its job is named `notary`.
      - alert: ReplogNotaryForked
        expr: replog_notary_forked > 0
        labels:
          severity: critical
        annotations:
          summary: "The log is not the one that the notary {{ $labels.instance }} has signed"

      - alert: ReplogNotarySilent
        expr: up{job="notary"} == 0 or replog_notary_up == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The notary {{ $labels.instance }} signs nothing"
