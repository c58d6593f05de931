# Alert rules for driftless. Name this file under `rule_files` in prometheus.yml, and scrape driftless with
# `job_name: driftless`, at least once a minute. Severity `page` wakes a person; `ticket` can wait until morning.
# Each `runbook_url` leads into the documents of the Debian package. If you serve them (`make book`), replace its beginning.
#
# Three terms appear in several rules:
#   [2m] and longer ranges              keep an alert going when a scrape fails
#   driftless_state{state="passive"}    leaves out a passive process, which is never ready
#   increase(driftless_walk_rows[5m])   is above 0 while an initial snapshot or a resync makes progress, which may take hours

groups:
  - name: driftless
    rules:
      # A replica that is not ready for long is in one of the first four alerts. To allow more or less than 60 seconds,
      # change all of them.
      - alert: DriftlessReplicaBehind
        expr: >
          last_over_time(driftless_lag_seconds[2m]) > 60
          unless increase(driftless_walk_rows[5m]) > 0
          unless ignoring (state) max_over_time(driftless_state{state="held"}[2m]) == 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: Replica {{ $labels.pipeline }} is {{ $value | humanizeDuration }} behind
          description: >-
            If the source failed now, you would lose the changes of this time. Run `driftless status`, which says what
            the replica waits for; if the source's region is gone, fail over.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/troubleshooting.md

      # A pipeline that has never reached both sides has no `driftless_consistent`. An unknown lag is NaN, which is not
      # above 60.
      - alert: DriftlessReplicaIncomplete
        expr: >
          max_over_time(driftless_ready[2m]) == 0
          unless driftless_consistent == 1
          unless driftless_lag_seconds > 60
          unless increase(driftless_walk_rows[5m]) > 0
          unless ignoring (state) driftless_state{state="passive"} == 1
        for: 3m
        labels: { severity: page }
        annotations:
          summary: Replica {{ $labels.pipeline }} is incomplete, and makes no progress
          description: >-
            The pipeline has stopped, or cannot reach the source or the destination. Run `driftless status` on
            {{ $labels.instance }}, which names the reason.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/troubleshooting.md

      - alert: DriftlessAuditLogTampered
        expr: driftless_audit_tampered == 1
        labels: { severity: page }
        annotations:
          summary: Audit events of {{ $labels.pipeline }} were changed or deleted before their retention ended
          description: The replica has kept its events. Find out who did it, then run `driftless resume`.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/audit.md

      - alert: DriftlessChangesHeld
        expr: max_over_time(driftless_state{state="held"}[2m]) == 1
        labels: { severity: page }
        annotations:
          summary: The brake holds the changes of {{ $labels.pipeline }}, because they look like a disaster
          description: >-
            `driftless status` says what the source has lost, and when. Either fail over to the state before that with
            `driftless promote --at TIME`, or accept the changes with `driftless resume`.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/brake.md

      - alert: DriftlessReplicaNotReady
        expr: >
          max_over_time(driftless_ready[5m]) == 0 and driftless_consistent == 1 and driftless_lag_seconds <= 60
          or driftless_unreplicated_tables > 0
          or driftless_leases_overdue > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: Replica {{ $labels.pipeline }} has not been ready for half an hour
          description: >-
            The replica is a little late, or something at the source keeps it from being exact. Run `driftless status` and
            `driftless check`, which say what to change.
          runbook_url: file:///usr/share/doc/driftless/docs/reference/monitoring.md#health-checks

      # Looks for pipelines whose process does not answer. Leaves out those of a passive process, and those that a passive process has
      # taken over.
      - alert: DriftlessReplicaNotFollowed
        expr: >
          last_over_time(driftless_ready[1d])
          and on (job, instance) avg_over_time(up{job="driftless"}[5m]) < 0.5
          unless ignoring (state) last_over_time(driftless_state{state="passive"}[1d]) == 1
          unless on (job, pipeline) (
            max_over_time(driftless_state{state="passive"}[1d]) == 1 and driftless_state{state="passive"} == 0
          )
        for: 2m
        labels: { severity: page }
        annotations:
          summary: No process keeps replica {{ $labels.pipeline }} up to date
          description: >-
            driftless on {{ $labels.instance }} does not answer, and no passive process has taken over. Start it;
            if it ends again, the last line of its log says why.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/troubleshooting.md#exit-codes

      - alert: DriftlessNotScraped
        expr: absent(up{job="driftless"})
        for: 5m
        labels: { severity: page }
        annotations:
          summary: Prometheus does not scrape driftless
          description: >-
            Prometheus has no target in the job `driftless`, so it cannot tell whether a replica is healthy. Check that
            driftless runs, and that `scrape_configs` in prometheus.yml has this job.
          runbook_url: file:///usr/share/doc/driftless/docs/reference/monitoring.md#alerts

      - alert: DriftlessDown
        expr: avg_over_time(up{job="driftless"}[5m]) < 0.5
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: driftless on {{ $labels.instance }} does not answer
          description: >-
            Even if another process keeps the replica up to date, no passive process is left for the next failure. Start driftless
            again.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/troubleshooting.md#exit-codes

      # Replace the 50 GiB by `max_bytes` of your journal. A full journal is normal while the replica is up to date.
      - alert: DriftlessGapAhead
        expr: >
          max without (status) (driftless_source_wal_status{status=~"unreserved|lost"}) == 1
          or predict_linear(driftless_source_safe_bytes[30m], 3600) < 0
          or driftless_lag_seconds > 60
          unless increase(driftless_walk_rows[5m]) > 0
          and on (job, instance) predict_linear(driftless_journal_bytes[30m], 3600) > 50 * 2 ^ 30
        for: 5m
        labels: { severity: page }
        annotations:
          summary: Replica {{ $labels.pipeline }} will have a gap within an hour
          description: >-
            The source or the journal will soon remove changes that the replica lacks. Bring the destination back, or raise
            `max_slot_wal_keep_size` of the source or `max_bytes` of the journal.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/postgresql.md#the-sources-disk-fills-with-wal

      # Replace the 10 GiB by half of your `max_retained`.
      - alert: DriftlessSourceKeepsWal
        expr: driftless_source_retained_bytes > 10 * 2 ^ 30
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: The source keeps {{ $value | humanize1024 }}B of WAL for replica {{ $labels.pipeline }}
          description: >-
            At `max_retained` driftless drops the slot, and the replica has a gap. If the log of driftless names an old
            transaction at the source, end it; otherwise find out why the destination is slow.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/postgresql.md#the-sources-disk-fills-with-wal

      # A gap often opens when a process starts, before the first scrape. The counter then begins at 1, which is no
      # increase, but the last line finds it. Twelve hours keep the alert until morning.
      - alert: DriftlessReplicaHadGap
        expr: >
          increase(driftless_gaps_total[12h]) > 0
          or (driftless_gaps_total > 0 unless driftless_gaps_total offset 10m)
        labels: { severity: ticket }
        annotations:
          summary: Replica {{ $labels.pipeline }} had a gap
          description: >-
            The source no longer had changes that the replica needed. driftless corrects the replica by itself; find the
            reason in its log, so that this does not happen again.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/troubleshooting.md#a-gap-was-opened

      # The counter does not exist before the first such item.
      - alert: DriftlessItemsTooLarge
        expr: >
          increase(driftless_left_out_total{why="too_large"}[12h]) > 0
          or (driftless_left_out_total{why="too_large"} > 0 unless driftless_left_out_total offset 12h)
        labels: { severity: ticket }
        annotations:
          summary: Replica {{ $labels.pipeline }} lacks items that are too large for the destination
          description: >-
            If you fail over, these items are missing. Run `driftless check`, which names them.
          runbook_url: file:///usr/share/doc/driftless/docs/reference/limits.md#what-a-destination-cannot-hold

      # Replace the two days by twice your `snapshot_every`. Without snapshots the time is NaN.
      - alert: DriftlessSnapshotOld
        expr: time() - driftless_journal_snapshot_timestamp_seconds > 2 * 86400
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: The newest snapshot in journal {{ $labels.journal }} is {{ $value | humanizeDuration }} old
          description: >-
            Without a new snapshot the journal cannot remove old changes, and grows. The log of driftless says why the
            last snapshots failed.
          runbook_url: file:///usr/share/doc/driftless/docs/explanation/journal.md#snapshots

      # Each start of a pipeline raises the epoch. It also rises while a side does not answer, but then the replica is not
      # ready.
      - alert: DriftlessPipelineRestartsOften
        expr: changes(driftless_epoch[10m]) > 3 and max_over_time(driftless_ready[10m]) == 1
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: Pipeline {{ $labels.pipeline }} restarts every few minutes
          description: >-
            Two processes take the pipeline from each other, or one process fails again and again. The log of driftless
            on {{ $labels.instance }} says which.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/troubleshooting.md#another-process-has-taken-over

      # A passive process reports 0, and so does one that has never reached the bucket.
      - alert: DriftlessBackupOld
        expr: time() - max by (job, pipeline) (driftless_backup_timestamp_seconds) >= 300
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: The backup of {{ $labels.pipeline }} does not get the latest changes
          description: The bucket or the source does not answer. Run `driftless status`, which names the problem.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/backups.md#what-you-may-rely-on

      - alert: DriftlessBackupFailing
        expr: driftless_backup_failing == 1 and time() - driftless_backup_timestamp_seconds < 300
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: The backup of {{ $labels.pipeline }} is incomplete
          description: A file of `backup.files` cannot be read, or a restore would stop early. Run `driftless status`.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/backups.md#set-it-up

      # For a daily drill. Only the machine that runs it knows its time; the others report 0.
      - alert: DriftlessDrillOld
        expr: time() - max by (job, pipeline) (driftless_drill_timestamp_seconds > 0) > 2 * 86400
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: The last drill of {{ $labels.pipeline }} that passed is {{ $value | humanizeDuration }} old
          description: >-
            The drill fails, or no longer runs, so a failover may fail too. Run `driftless drill`, which names the problem.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/survive-a-region.md#rehearse-it

      # Remove this rule if you run no drills, for example because the cluster's keys are in a KMS or an HSM.
      - alert: DriftlessDrillNeverPassed
        expr: max by (job, pipeline) (driftless_drill_timestamp_seconds) == 0
        for: 26h
        labels: { severity: ticket }
        annotations:
          summary: No drill of {{ $labels.pipeline }} has passed yet
          description: >-
            Nothing shows that an auth server can run on this replica. Run `driftless drill`, and schedule it daily.
          runbook_url: file:///usr/share/doc/driftless/docs/how-to/survive-a-region.md#rehearse-it
