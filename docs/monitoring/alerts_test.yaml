# Tests of alerts.yaml: promtool test rules docs/monitoring/alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster has no alerts, and neither has one whose node restarts
    interval: 1m
    input_series:
      - {series: 'up{job="shardd", instance="n1"}', values: '1x120'}
      - {series: 'up{job="shardd", instance="n2"}', values: '1x30 0 1x90'}
      - {series: 'shardd_driver_active{job="shardd", instance="n1"}', values: '1x30 0x120'}
      - {series: 'shardd_driver_active{job="shardd", instance="n2"}', values: '0x31 1x120'}
      - {series: 'shardd_driver_problem_shards{job="shardd", instance="n1", kind="to_split"}', values: '3x120'}
      - {series: 'shardd_driver_problem_shards{job="shardd", instance="n1", kind="short_of_voters"}', values: '0x30 5x20 _x60'}
      - {series: 'shardd_engine_disk_space_level{job="shardd", instance="n1"}', values: '0x120'}
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="damage"}', values: '0x120'}
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="meta"}', values: '0x30 1x5 0x90'}
      - {series: 'shardd_engine_commit_sync_seconds_sum{job="shardd", instance="n1"}', values: '0+0.6x120'}
      - {series: 'shardd_engine_commit_sync_seconds_count{job="shardd", instance="n1"}', values: '0+60x120'}
      - {series: 'shardd_node_clock_timestamp_seconds{job="shardd", instance="n1"}', values: '1+60x120'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[2h])
        eval_time: 2h
        exp_samples: []

  - name: a node is down; that others do not reach it is no news
    interval: 1m
    input_series:
      - {series: 'up{job="shardd", instance="n1"}', values: '1x10 0x60'}
      - {series: 'shardd_node_failed_check{job="shardd", instance="n2", check="reaches others"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="SharddNodeDown", severity="critical"}', value: 1}

  - name: nodes that run cannot reach each other
    interval: 1m
    input_series:
      - {series: 'up{job="shardd", instance="n1"}', values: '1x60'}
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="reachable"}', values: '0x10 1x60'}
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="reaches others"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SharddNodesCutOff", severity="warning"}', value: 1}

  - name: shards without a quorum
    interval: 1m
    input_series:
      - {series: 'shardd_driver_problem_shards{job="shardd", instance="n1", kind="without_quorum"}', values: '_x10 4x60'}
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="quorums"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SharddNoQuorum", severity="critical"}', value: 1}

  - name: only a node that is cut off sees no quorum
    interval: 1m
    input_series:
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="quorums"}', values: '1x60'}
      - {series: 'shardd_driver_active{job="shardd", instance="n2"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []

  - name: a slow node
    interval: 1m
    input_series:
      - {series: 'shardd_node_slow{job="shardd", instance="n1", cause="a slow disk"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count by (alertname, severity, instance, cause) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SharddSlowNode", severity="warning", instance="n1", cause="a slow disk"}', value: 1}

  - name: refused puts
    interval: 1m
    input_series:
      - {series: 'shardd_driver_failed_check{job="shardd", instance="n1", check="writes"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SharddWritesRefused", severity="critical"}', value: 1}

  - name: a node that does not catch up
    interval: 1m
    input_series:
      - {series: 'shardd_driver_failed_check{job="shardd", instance="n1", check="a node to spare"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SharddNoNodeToSpare", severity="critical"}', value: 1}

  - name: two voters stay in one zone
    interval: 1m
    input_series:
      - {series: 'shardd_driver_failed_check{job="shardd", instance="n1", check="a zone to spare"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="SharddNoZoneToSpare", severity="warning"}', value: 1}

  - name: the meta shard has no leader
    interval: 1m
    input_series:
      - {series: 'shardd_driver_active{job="shardd", instance="n1"}', values: '1x10 0x60'}
      - {series: 'shardd_driver_active{job="shardd", instance="n2"}', values: '0x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SharddNoDriver", severity="critical"}', value: 1}

  - name: a repair that does not come to its end
    interval: 1m
    input_series:
      - {series: 'up{job="shardd", instance="n1"}', values: '1x100'}
      - {series: 'up{job="shardd", instance="n2"}', values: '1x100'}
      - {series: 'up{job="shardd", instance="n3"}', values: '1x100'}
      - {series: 'up{job="shardd-small", instance="m1"}', values: '1x100'}
      - {series: 'shardd_driver_problem_shards{job="shardd-small", instance="m1", kind="short_of_voters"}', values: '4x100'}
      - {series: 'shardd_driver_problem_shards{job="shardd", instance="n1", kind="short_of_voters"}', values: '_x10 4x90'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 39m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="SharddUnderReplicated", severity="warning"}', value: 1}

  - name: a disk that fills up
    interval: 1m
    input_series:
      - {series: 'shardd_engine_disk_space_level{job="shardd", instance="n1"}', values: '0x70'}
      - {series: 'shardd_engine_disk_free_bytes{job="shardd", instance="n1"}', values: '600x10 400x60'}
      - {series: 'shardd_engine_disk_margin_bytes{job="shardd", instance="n1"}', values: '512x70'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="SharddDiskLow", severity="warning"}', value: 1}

  - name: a full disk
    interval: 1m
    input_series:
      - {series: 'shardd_engine_disk_space_level{job="shardd", instance="n1"}', values: '0x10 1x9 2x50'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SharddDiskFull", severity="critical"}', value: 1}

  - name: damage
    interval: 1m
    input_series:
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="damage"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SharddDamage", severity="critical"}', value: 1}

  - name: an old copy
    interval: 1m
    input_series:
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="copies"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SharddOldCopy", severity="critical"}', value: 1}

  - name: a frozen and a full shard
    interval: 1m
    input_series:
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="merges"}', values: '0x10 1x60'}
      - {series: 'shardd_shard_full_shards{job="shardd", instance="n1"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SharddFrozenShard", severity="critical"}', value: 1}
          - {labels: '{alertname="SharddFullShard", severity="warning"}', value: 1}

  - name: a disk whose syncs take 200 ms
    interval: 1m
    input_series:
      - {series: 'shardd_engine_commit_sync_seconds_sum{job="shardd", instance="n1"}', values: '0+12x60'}
      - {series: 'shardd_engine_commit_sync_seconds_count{job="shardd", instance="n1"}', values: '0+60x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SharddSlowDisk", severity="warning"}', value: 1}

  - name: writes that stall for a tenth of the time
    interval: 1m
    input_series:
      - {series: 'shardd_engine_write_stall_seconds_total{job="shardd", instance="n1"}', values: '0+6x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SharddWriteStalls", severity="warning"}', value: 1}

  - name: snapshots that fail again and again
    interval: 1m
    input_series:
      - {series: 'shardd_snapshotter_ended_total{job="shardd", instance="n1", side="send", result="failed"}', values: '0x10 1+1x60'}
      - {series: 'shardd_snapshotter_ended_total{job="shardd", instance="n1", side="send", result="sent"}', values: '0+1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="SharddSnapshotsFail", severity="warning"}', value: 1}

  - name: a certificate that expires soon
    interval: 1m
    input_series:
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="certificate"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SharddCertificate", severity="warning"}', value: 1}

  - name: a clock that is slow by 20 s
    interval: 1m
    input_series:
      - {series: 'shardd_node_clock_timestamp_seconds{job="shardd", instance="n1"}', values: '-20+60x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SharddClock", severity="warning"}', value: 1}

  - name: a lock that stays, after some that were recovered
    interval: 1m
    input_series:
      - {series: 'shardd_txn_oldest_lock_seconds{job="shardd", instance="n1"}', values: '2x10 40+60x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="SharddStuckLock", severity="critical"}', value: 1}

  - name: backups that stop
    interval: 1m
    input_series:
      - {series: 'shardd_backup_overdue_timestamp_seconds{job="shardd", instance="n1", schedule="s"}', values: '600+60x10 1200x40'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 33m
        exp_samples:
          - {labels: '{alertname="SharddBackupOverdue", severity="warning"}', value: 1}

  - name: a backup that disappears
    interval: 1m
    input_series:
      - {series: 'shardd_backup_missing{job="shardd", instance="n1", schedule="s"}', values: '0x10 1x20'}
      - {series: 'shardd_backup_checked_timestamp_seconds{job="shardd", instance="n1", schedule="s"}', values: '0+60x31'}
      - {series: 'shardd_backup_missing{job="shardd", instance="n1"}', values: '0x20 1x10'}
      - {series: 'shardd_backup_checked_timestamp_seconds{job="shardd", instance="n1"}', values: '0+60x20 1200x10'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: []
      - expr: count by (alertname, schedule) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="SharddBackupMissing", schedule="s"}', value: 1}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 28m
        exp_samples:
          - {labels: '{alertname="SharddBackupMissing", severity="warning"}', value: 2}

  - name: an archive and a standby that stop
    interval: 1m
    input_series:
      - {series: 'shardd_backup_archive_restore_point_timestamp_seconds{job="source", instance="n1"}', values: '0+60x10 600x20'}
      - {series: 'shardd_restore_standby_restore_point_timestamp_seconds{job="standby", instance="n1"}', values: '0+60x10 600x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="SharddRestorePointOld", severity="warning"}', value: 2}

  - name: a node that cannot write the archive, a hole, and a standby with an error
    interval: 1m
    input_series:
      - {series: 'shardd_backup_archive_failing{job="source", instance="n1"}', values: '0x10 1x20'}
      - {series: 'shardd_backup_archive_holes_total{job="repaired", instance="n1"}', values: '0x10 1x20'}
      - {series: 'shardd_restore_standby_failing{job="standby", instance="n1"}', values: '0x10 1x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SharddArchiveFailing", severity="warning"}', value: 3}

  - name: a keyspace that grows
    interval: 1m
    input_series:
      - {series: 'shardd_keyspace_bytes{job="shardd", instance="n1", keyspace="a"}', values: '70x10 90x20'}
      - {series: 'shardd_keyspace_quota_bytes{job="shardd", instance="n1", keyspace="a"}', values: '100x31'}
      - {series: 'shardd_keyspace_bytes{job="shardd", instance="n1", keyspace="no-quota"}', values: '90x31'}
      - {series: 'shardd_keyspace_quota_bytes{job="shardd", instance="n1", keyspace="no-quota"}', values: '0x31'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="SharddKeyspaceNearQuota", severity="warning"}', value: 1}

  - name: a keyspace whose backlog is stuck
    interval: 1m
    input_series:
      - {series: 'shardd_keyspace_backlog_wait_seconds{job="shardd", instance="n1", keyspace="a"}', values: '0 40 0x7 60+60x10'}
      - {series: 'shardd_keyspace_backlog_wait_seconds{job="shardd", instance="n1", keyspace="busy"}', values: '1x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="SharddKeyspaceBacklog", severity="warning"}', value: 1}

  - name: any other check
    interval: 1m
    input_series:
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="audit log"}', values: '0x10 1x60'}
      - {series: 'shardd_node_failed_check{job="shardd", instance="n1", check="files"}', values: '0x10 1x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples: []
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SharddFailedCheck", severity="warning"}', value: 2}

  - name: texts name the node and the remedy
    interval: 1m
    input_series:
      - {series: 'shardd_engine_write_stall_seconds_total{job="shardd-eu", instance="db1:7411"}', values: '0+6x60'}
    alert_rule_test:
      - alertname: SharddWriteStalls
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: shardd-eu, instance: "db1:7411"}
            exp_annotations:
              summary: "Writes on db1:7411 stall"
              description: "Writes are stalled for 10% of the time, because flushes and compactions cannot keep up."
              runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddwritestalls
