# Alerts for Prometheus. docs/operations/monitoring.md explains how to scrape the nodes.
# The job must be named "replog".
groups:
  - name: replog
    rules:
      - alert: ReplogNodeDown
        expr: up{job="replog"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: >-
            Prometheus has been unable to scrape a node for two minutes. Start the node. If
            `replog doctor` finds the node healthy, check the network, token and certificate that
            Prometheus uses.

      # This checks every cluster that had a scrape target in the last hour, because no metric
      # reports a missing master once all nodes are gone.
      - alert: ReplogNoMaster
        expr: >-
          count by (job, namespace, cluster) (last_over_time(up{job="replog"}[1h]))
          unless
          count by (job, namespace, cluster) (replog_is_master * replog_ready == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ or $labels.cluster $labels.job }} accepts appends"
          description: >-
            No node accepts appends, or no node responds. If all scrape targets disappear, the alert
            fires for an hour. `replog doctor` reports which nodes to start, or what is blocking the
            master. If a machine or its disk is lost, see docs/operations/recovery.md.

      # A secondary is stuck if it lags and its last id (the master's minus the lag) does not change.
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
          summary: "{{ $labels.peer }} receives no entries from its master {{ $labels.instance }}"
          description: >-
            A secondary has been disconnected for two minutes, or has lagged for five minutes
            without storing anything. `replog doctor` reports the cause.

      # A consumer's offset is the last id minus its lag.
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
          summary: "The consumer {{ $labels.consumer }} is making no progress, or has failed entries"
          description: >-
            A consumer has failed entries, or lags and has made no progress for ten minutes.
            `replog doctor` shows the error and what to do. Exclude consumers that run rarely by
            editing the rule: `replog_consumer_lag_entries{consumer!="nightly"}`.

      # The first half covers `--follow` (the job is `backup`), even if it is down and the log is idle.
      # The second covers any backup with `--track`, and needs only the nodes' metrics.
      - alert: ReplogBackupStale
        expr: >-
          (
            up{job="backup"}
            unless time() - max_over_time(replog_backup_last_success_timestamp_seconds[10m]) < 600
          )
          or (
            replog_committed_id - ignoring (consumer) group_right replog_consumer_lag_entries{consumer=~"backup:.+"}
            < ignoring (consumer) group_left replog_committed_id offset 10m
          )
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The last good backup of {{ or $labels.consumer $labels.instance }} is over 15 minutes old"
          description: >-
            A backup has not succeeded for 15 minutes, or lacks entries of that age. Start the
            backup, or read the cause in its output. Retention waits for a backup with `--track`, so
            the disks fill meanwhile. If
            full nodes cannot store the backup's offset, let the backup upload, and then trim up to
            the id that the backup reports, as in
            docs/operations/troubleshooting.md#trim-a-full-log. For a retired backup, run
            `replog consumers delete backup:NAME`.

            The rule uses `replog_backup_last_success_timestamp_seconds` from `--metrics-port`, in
            the job `backup`, and the offset of `--track`. With only the offset, a dead backup is
            noticed once the log has a new entry.

      # Less than 100 MB counts as full: busy nodes write that in seconds.
      - alert: ReplogDiskFills
        expr: predict_linear(replog_disk_free_bytes[6h], 24 * 3600) < 1e8
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
          description: >-
            At the rate of the last six hours, a node's disk will be full within a day. Enlarge the
            disk, or configure retention as in docs/operations/retention.md#set-a-limit.

      # A disk that is almost full flaps, because small writes still succeed.
      - alert: ReplogDiskFull
        expr: max_over_time(replog_disk_full[2m]) == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: >-
            A node has run out of disk space, and the others probably will soon. Delete other files,
            enlarge the disk, or delete old entries, but do not delete any segment or the file
            `reserve`. The steps are in
            docs/operations/troubleshooting.md#the-disk-is-full-507-disk-full.

      - alert: ReplogDamage
        expr: replog_damaged_entries > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} corrupt entries on its disk"
          description: >-
            A node has corrupt entries that no other node has repaired within a minute. Check the
            hardware with `dmesg` and `smartctl`, and start any node that is down. If the node stays
            `damaged`, follow docs/operations/corruption.md#repair-a-corrupt-segment.

      # The threshold is the same as in etcd's alert etcdHighFsyncDurations.
      - alert: ReplogSlowSync
        expr: histogram_quantile(0.99, rate(replog_sync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to fsync"
          description: >-
            A node's p99 fsync latency has exceeded half a second for ten minutes, which delays the
            appends that need this node. Look for competing I/O with `iostat -x 1`, and give the log
            its own disk. If the log already has one, the disk may be failing.

      - alert: ReplogCertificateEnds
        expr: replog_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            A node's certificate expires within 14 days. Renew the certificate, as in
            docs/operations/security.md#renew-certificates. If the alert continues, the node's log
            explains what is wrong with the new files.

      - alert: ReplogTokenExpires
        expr: >-
          min by (job, namespace, cluster, token) (replog_token_expiry_timestamp_seconds)
          - time() < 14 * 24 * 3600
        labels:
          severity: warning
        annotations:
          summary: "The token {{ $labels.token }} expires in {{ $value | humanizeDuration }}"
          description: >-
            A token expires within 14 days. Find its id in `replog tokens`, and rotate the token
            with a new `--expires`, or silence the alert if the access should end. The steps are in
            docs/operations/security.md#rotate-a-clients-token.

      - alert: ReplogIngestLoss
        expr: >-
          increase(replog_refused_ingest_requests_total[15m])
          + increase(replog_malformed_records_total[15m])
          + increase(replog_truncated_records_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has refused or altered ingested records"
          description: >-
            In the last 15 minutes, a node refused an ingestion request, or could not store a record
            as it was sent. `replog doctor` and the node's log give the cause, the topic and the
            token.

      - alert: ReplogRateLimited
        expr: increase(replog_requests_total{outcome="rate-limited"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The append limit of {{ $labels.instance }} has refused requests, which some senders drop"
          description: >-
            In the last 15 minutes, the limit `append_bytes_per_minute` refused a request with 429.
            Many senders drop the batch, as listed in docs/guides/ingest.md#delivery-guarantees.
            `replog doctor` names the token. Raise the limit, or give bulk jobs a separate token
            name. A planned import also raises this alert.

      # Send these to the notary's operator, not to the nodes' administrators. The job is `notary`.
      # The notary exits after it has reported tampering, so the range keeps the alert firing.
      - alert: ReplogNotaryForked
        expr: max_over_time(replog_notary_forked[1d]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The log differs from what the notary {{ $labels.instance }} has signed, which may be tampering"
          description: >-
            The log differs from what the notary signed, so entries were changed or lost. Preserve
            the notary's directory and a backup of the log as evidence, and investigate. See
            docs/operations/troubleshooting.md#the-notary-exits-or-stops-signing. The alert
            continues for a day after the notary exits. After a planned erasure or restore, silence
            the alert for that time. After an erasure, the notary keeps its key, and accepts the
            agreed ids as in step 8 of docs/operations/erase.md#restart. Only if a restore or a
            take-over has lost signed entries, follow
            docs/operations/notary.md#after-a-loss-of-entries.

      - alert: ReplogNotarySilent
        expr: up{job="notary"} == 0 or replog_notary_up == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The notary {{ $labels.instance }} is down or cannot read the log, so new entries are not being signed"
          description: >-
            A notary has signed nothing for five minutes. Check that the notary is running and that
            Prometheus can reach it. Then read the notary's output. Entries are unprotected until
            they are signed, so consider that someone may have blocked the notary deliberately.

      # The job is `outbox`. The range covers a relay that is down, or that exits again and again.
      - alert: ReplogOutboxStuck
        expr: >-
          (
            up{job="outbox"}
            unless time() - max_over_time(replog_outbox_last_poll_timestamp_seconds[5m]) < 120
          )
          or replog_outbox_oldest_row_age_seconds > 300
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "The outbox relay {{ $labels.instance }} is down, blocked or far behind"
          description: >-
            An outbox relay has not completed a poll for five minutes, or the oldest row in the
            outbox has waited for eight. The relay's output names the cause. See
            docs/reference/outbox-relay.md#errors-and-outages.
