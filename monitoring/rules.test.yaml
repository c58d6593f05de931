# Tests of rules.yaml; `scripts/monitoring.sh` runs them. Each test lists every alert that fires at a time, or that has
# fired until then. So it also shows that the other rules are silent.
#
# In `values`, `1x9` stands for ten samples of 1, one a minute, `0+5x9` for 0, 5, 10 and so on, and `stale` for a scrape
# that failed.

rule_files: [rules.yaml]
evaluation_interval: 1m

tests:
  - name: no alert fires for a healthy copy with a passive process, in spite of a short delay, a failed scrape and a restart
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99 0 1x49 0 0 1x99' }
      - { series: 'up{job="driftless",instance="b"}', values: '1x249' }
      - series: 'driftless_ready{job="driftless",instance="a",pipeline="s"}'
        values: '1x49 0 1x48 stale 1x49 stale stale 0 1x98'
      - { series: 'driftless_ready{job="driftless",instance="b",pipeline="s"}', values: '0x249' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="s"}', values: '1x249' }
      - { series: 'driftless_consistent{job="driftless",instance="b",pipeline="s"}', values: '0x249' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="s"}', values: '0x49 90 0x199' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="b",pipeline="s"}', values: '0x249' }
      - { series: 'driftless_state{job="driftless",instance="a",pipeline="s",state="passive"}', values: '0x249' }
      - { series: 'driftless_state{job="driftless",instance="b",pipeline="s",state="passive"}', values: '1x249' }
      - { series: 'driftless_epoch{job="driftless",instance="a",pipeline="s"}', values: '1x149 stale stale 2x98' }
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))
        eval_time: 240m

  - name: DriftlessReplicaBehind fires when the destination or the source is away, and not during an initial snapshot
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="away"}', values: '1x10 0x89' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="away"}', values: '1x99' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="away"}', values: '0x10 40+60x88' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="silent"}', values: '1x10 0x89' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="silent"}', values: '1x10 0x89' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="silent"}', values: '0x10 40+60x88' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="first"}', values: '0x99' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="first"}', values: '0x99' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="first"}', values: '0+60x99' }
      - { series: 'driftless_walk_rows{job="driftless",instance="a",pipeline="first"}', values: '0+1000x99' }
    promql_expr_test:
      - expr: count by (alertname, pipeline) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 13m
      - expr: count by (alertname, pipeline) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 99m
        exp_samples:
          - { labels: '{alertname="DriftlessReplicaBehind", pipeline="away"}', value: 1 }
          - { labels: '{alertname="DriftlessReplicaBehind", pipeline="silent"}', value: 1 }

  - name: DriftlessChangesHeld fires at once, and alone
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="s"}', values: '1x9 0x89' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="s"}', values: '1x9 0x89' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="s"}', values: '0x9 30+60x89' }
      - { series: 'driftless_state{job="driftless",instance="a",pipeline="s",state="held"}', values: '0x9 1x89' }
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="DriftlessChangesHeld"}', value: 1 }
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="DriftlessChangesHeld"}', value: 1 }

  - name: DriftlessReplicaIncomplete fires for a pipeline that stopped, has no answer from its source, or copies nothing any more
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="stopped"}', values: '1x9 0x89' }
      - { series: 'driftless_state{job="driftless",instance="a",pipeline="stopped",state="passive"}', values: '0x99' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="unknown"}', values: '1x9 0x9 stale 0x79' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="unknown"}', values: '1x9 0x9 stale 0x79' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="unknown"}', values: '0x9 NaN+0x89' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="stuck"}', values: '0x99' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="stuck"}', values: '0x99' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="stuck"}', values: '0x99' }
      - { series: 'driftless_walk_rows{job="driftless",instance="a",pipeline="stuck"}', values: '0+1000x49 50000x49' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="standby"}', values: '0x99' }
      - { series: 'driftless_state{job="driftless",instance="a",pipeline="standby",state="passive"}', values: '1x99' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 13m
      - expr: count by (alertname, pipeline) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="DriftlessReplicaIncomplete", pipeline="stopped"}', value: 1 }
          - { labels: '{alertname="DriftlessReplicaIncomplete", pipeline="unknown"}', value: 1 }
      - expr: count by (alertname, pipeline) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="DriftlessReplicaIncomplete", pipeline="stopped"}', value: 1 }
          - { labels: '{alertname="DriftlessReplicaIncomplete", pipeline="unknown"}', value: 1 }
          - { labels: '{alertname="DriftlessReplicaIncomplete", pipeline="stuck"}', value: 1 }

  - name: DriftlessReplicaNotReady fires for a replica that is a little late, and for one that lacks tables or leases
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="late"}', values: '0x99' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="late"}', values: '1x99' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="late"}', values: '20x99' }
      - { series: 'driftless_unreplicated_tables{job="driftless",instance="a",pipeline="tables"}', values: '1x99' }
      - { series: 'driftless_unreplicated_tables{job="driftless",instance="a",pipeline="new"}', values: '1x19 0x79' }
      - { series: 'driftless_leases_overdue{job="driftless",instance="a",pipeline="leases"}', values: '7x99' }
      - { series: 'driftless_leases_overdue{job="driftless",instance="a",pipeline="in-time"}', values: '0x99' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 29m
      - expr: count by (alertname, pipeline) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="DriftlessReplicaNotReady", pipeline="late"}', value: 1 }
          - { labels: '{alertname="DriftlessReplicaNotReady", pipeline="tables"}', value: 1 }
          - { labels: '{alertname="DriftlessReplicaNotReady", pipeline="leases"}', value: 1 }

  - name: DriftlessReplicaNotFollowed fires for a process that ended or keeps crashing
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="dead"}', values: '1x9 0x89' }
      - { series: 'driftless_ready{job="driftless",instance="dead",pipeline="s"}', values: '1x9 stale' }
      - { series: 'up{job="driftless",instance="crashing"}', values: '1x9 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0' }
      - { series: 'driftless_ready{job="driftless",instance="crashing",pipeline="t"}', values: '1x9 stale' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 13m
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="DriftlessReplicaNotFollowed", instance="dead"}', value: 1 }
          - { labels: '{alertname="DriftlessReplicaNotFollowed", instance="crashing"}', value: 1 }

  - name: DriftlessDown fires alone if a passive process has taken over, or if the passive process itself ended
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="owner"}', values: '1x9 0x189' }
      - { series: 'driftless_ready{job="driftless",instance="owner",pipeline="s"}', values: '1x9 stale' }
      - { series: 'driftless_state{job="driftless",instance="owner",pipeline="s",state="passive"}', values: '0x9 stale' }
      - { series: 'up{job="driftless",instance="heir"}', values: '1x199' }
      - { series: 'driftless_ready{job="driftless",instance="heir",pipeline="s"}', values: '0x10 1x188' }
      - { series: 'driftless_state{job="driftless",instance="heir",pipeline="s",state="passive"}', values: '1x10 0x188' }
      - { series: 'up{job="driftless",instance="standby"}', values: '1x9 0x189' }
      - { series: 'driftless_ready{job="driftless",instance="standby",pipeline="t"}', values: '0x9 stale' }
      - series: 'driftless_state{job="driftless",instance="standby",pipeline="t",state="passive"}'
        values: '1x9 stale'
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 70m
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[3h]))
        eval_time: 180m
        exp_samples:
          - { labels: '{alertname="DriftlessDown", instance="owner"}', value: 1 }
          - { labels: '{alertname="DriftlessDown", instance="standby"}', value: 1 }

  - name: DriftlessNotScraped fires if Prometheus has no such job
    interval: 1m
    input_series:
      - { series: 'up{job="node",instance="a"}', values: '1x99' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="DriftlessNotScraped"}', value: 1 }]

  - name: DriftlessGapAhead fires if the slot or the journal soon loses what the replica lacks, and not for a full journal
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - series: 'driftless_source_wal_status{job="driftless",instance="a",pipeline="slot",status="reserved"}'
        values: '1x9 0x89'
      - series: 'driftless_source_wal_status{job="driftless",instance="a",pipeline="slot",status="unreserved"}'
        values: '0x9 1x89'
      # 40 GB, of which one is written each minute from the tenth minute on.
      - series: 'driftless_source_safe_bytes{job="driftless",instance="a",pipeline="writes"}'
        values: '40e9x9 39e9-1e9x29'
      - { series: 'driftless_source_safe_bytes{job="driftless",instance="a",pipeline="steady"}', values: '40e9x99' }
      - { series: 'driftless_source_safe_bytes{job="driftless",instance="a",pipeline="no-limit"}', values: 'NaN+0x99' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="a",pipeline="slot"}', values: '0x99' }
      - { series: 'up{job="driftless",instance="growing"}', values: '1x99' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="growing",pipeline="j"}', values: '0x9 60+60x89' }
      - series: 'driftless_journal_bytes{job="driftless",instance="growing",journal="j"}'
        values: '20e9x9 20e9+1e9x30'
      - { series: 'up{job="driftless",instance="full"}', values: '1x99' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="full",pipeline="k"}', values: '0x99' }
      - { series: 'driftless_journal_bytes{job="driftless",instance="full",journal="k"}', values: '55e9x99' }
      - { series: 'up{job="driftless",instance="first"}', values: '1x99' }
      - { series: 'driftless_lag_seconds{job="driftless",instance="first",pipeline="l"}', values: '0+60x99' }
      - { series: 'driftless_walk_rows{job="driftless",instance="first",pipeline="l"}', values: '0+1000x99' }
      - { series: 'driftless_journal_bytes{job="driftless",instance="first",journal="l"}', values: '0+1e9x99' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
      - expr: count by (alertname, pipeline) (ALERTS{alertstate="firing",alertname!="DriftlessReplicaBehind"})
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="DriftlessGapAhead", pipeline="slot"}', value: 1 }
          - { labels: '{alertname="DriftlessGapAhead", pipeline="writes"}', value: 1 }
          - { labels: '{alertname="DriftlessGapAhead", pipeline="j"}', value: 1 }

  - name: DriftlessSourceKeepsWal fires above 10 GiB, and not for a short peak
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - { series: 'driftless_source_retained_bytes{job="driftless",instance="a",pipeline="much"}', values: '11e9x99' }
      - series: 'driftless_source_retained_bytes{job="driftless",instance="a",pipeline="peak"}'
        values: '1e9x9 11e9x9 1e9x79'
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 14m
      - expr: count by (alertname, pipeline) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 60m
        exp_samples: [{ labels: '{alertname="DriftlessSourceKeepsWal", pipeline="much"}', value: 1 }]

  - name: DriftlessReplicaHadGap fires, also for a gap before the first scrape, and not for a restart
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - { series: 'driftless_gaps_total{job="driftless",instance="a",pipeline="gap"}', values: '0x49 1x49' }
      - { series: 'driftless_gaps_total{job="driftless",instance="a",pipeline="at-start"}', values: '_x50 1x49' }
      - { series: 'driftless_gaps_total{job="driftless",instance="a",pipeline="restart"}', values: '0x49 stale 0x48' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 49m
      - expr: count by (alertname, pipeline) (ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples:
          - { labels: '{alertname="DriftlessReplicaHadGap", pipeline="gap"}', value: 1 }
          - { labels: '{alertname="DriftlessReplicaHadGap", pipeline="at-start"}', value: 1 }

  - name: DriftlessItemsTooLarge fires for the first such item and for later ones, and not for what a filter leaves out
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x899' }
      - series: 'driftless_left_out_total{job="driftless",instance="a",pipeline="s",why="too_large"}'
        values: '_x50 1x749 2x99'
      - series: 'driftless_left_out_total{job="driftless",instance="a",pipeline="s",why="prefix"}'
        values: '_x50 1+1x849'
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 49m
      - expr: count by (alertname, why) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples: [{ labels: '{alertname="DriftlessItemsTooLarge", why="too_large"}', value: 1 }]
      - expr: ALERTS{alertstate="firing"}
        eval_time: 790m
      - expr: count by (alertname, why) (ALERTS{alertstate="firing"})
        eval_time: 810m
        exp_samples: [{ labels: '{alertname="DriftlessItemsTooLarge", why="too_large"}', value: 1 }]

  # The test begins at the Unix time 0.
  - name: DriftlessSnapshotOld fires after two days without a new snapshot, and not if the journal makes none
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - { series: 'driftless_journal_snapshot_timestamp_seconds{job="driftless",journal="old"}', values: '-172800x99' }
      - { series: 'driftless_journal_snapshot_timestamp_seconds{job="driftless",journal="new"}', values: '-86400x99' }
      - { series: 'driftless_journal_snapshot_timestamp_seconds{job="driftless",journal="never"}', values: 'NaN+0x99' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 59m
      - expr: count by (alertname, journal) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{alertname="DriftlessSnapshotOld", journal="old"}', value: 1 }]

  - name: DriftlessPipelineRestartsOften fires if two processes compete, and not while a side is away
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x99' }
      - { series: 'driftless_epoch{job="driftless",instance="a",pipeline="contested"}', values: '1+3x99' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="contested"}', values: '1 0 1 1 0 1 0 0 1 1x90' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="contested"}', values: '1x99' }
      - { series: 'driftless_epoch{job="driftless",instance="a",pipeline="away"}', values: '1x9 2+12x9 121x79' }
      - { series: 'driftless_ready{job="driftless",instance="a",pipeline="away"}', values: '1x9 0x9 1x79' }
      - { series: 'driftless_consistent{job="driftless",instance="a",pipeline="away"}', values: '1x99' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 29m
      - expr: count by (alertname, pipeline) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 60m
        exp_samples: [{ labels: '{alertname="DriftlessPipelineRestartsOften", pipeline="contested"}', value: 1 }]

  - name: DriftlessBackupOld looks at the newest backup of all machines
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x70' }
      - { series: 'driftless_backup_timestamp_seconds{job="driftless",instance="a",pipeline="old"}', values: '1x70' }
      - { series: 'driftless_backup_timestamp_seconds{job="driftless",instance="a",pipeline="never"}', values: '0x70' }
      - { series: 'driftless_backup_timestamp_seconds{job="driftless",instance="a",pipeline="new"}', values: '1+60x70' }
      - { series: 'driftless_backup_timestamp_seconds{job="driftless",instance="b",pipeline="new"}', values: '0x70' }
      - { series: 'driftless_backup_failing{job="driftless",instance="a",pipeline="new"}', values: '1x70' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
      - expr: count by (alertname, pipeline) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="DriftlessBackupOld", pipeline="old"}', value: 1 }
          - { labels: '{alertname="DriftlessBackupOld", pipeline="never"}', value: 1 }
          - { labels: '{alertname="DriftlessBackupFailing", pipeline="new"}', value: 1 }

  - name: DriftlessDrillOld and DriftlessDrillNeverPassed look at the newest drill of all machines
    interval: 4m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x1200' }
      - { series: 'driftless_drill_timestamp_seconds{job="driftless",instance="a",pipeline="old"}', values: '1x1200' }
      - { series: 'driftless_drill_timestamp_seconds{job="driftless",instance="b",pipeline="old"}', values: '0x1200' }
      - { series: 'driftless_drill_timestamp_seconds{job="driftless",instance="a",pipeline="new"}', values: '1+240x1200' }
      - { series: 'driftless_drill_timestamp_seconds{job="driftless",instance="b",pipeline="new"}', values: '0x1200' }
      - { series: 'driftless_drill_timestamp_seconds{job="driftless",instance="c",pipeline="new"}', values: '1x1200' }
      - { series: 'driftless_drill_timestamp_seconds{job="driftless",instance="a",pipeline="never"}', values: '0x1200' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25h
      - expr: count by (alertname, pipeline) (ALERTS{alertstate="firing"})
        eval_time: 48h
        exp_samples: [{ labels: '{alertname="DriftlessDrillNeverPassed", pipeline="never"}', value: 1 }]
      - expr: count by (alertname, pipeline) (ALERTS{alertstate="firing"})
        eval_time: 50h
        exp_samples:
          - { labels: '{alertname="DriftlessDrillOld", pipeline="old"}', value: 1 }
          - { labels: '{alertname="DriftlessDrillNeverPassed", pipeline="never"}', value: 1 }

  - name: DriftlessAuditLogTampered fires at once
    interval: 1m
    input_series:
      - { series: 'up{job="driftless",instance="a"}', values: '1x5' }
      - { series: 'driftless_audit_tampered{job="driftless",instance="a",pipeline="harmed"}', values: '0 1x4' }
      - { series: 'driftless_audit_tampered{job="driftless",instance="a",pipeline="sound"}', values: '0x5' }
    promql_expr_test:
      - expr: count by (alertname, pipeline) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{alertname="DriftlessAuditLogTampered", pipeline="harmed"}', value: 1 }]
