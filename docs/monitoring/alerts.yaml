# Alerts for Shardd clusters. Each cluster is a scrape job of its own, whose name begins with "shardd".
# docs/howto/monitor.md says how to load them, docs/runbooks/alerts.md what to do when one fires.
#
# critical: data cannot be read or written, or one more fault would have that effect. Somebody has to act now.
# warning: the cluster serves, and does not get out of this by itself. It can wait for the morning.
groups:
  - name: shardd
    rules:
      - alert: SharddNodeDown
        expr: up{job=~"shardd.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: "{{ $labels.instance }} of {{ $labels.job }} has not answered Prometheus for two minutes. If the node is down, each of its shards has one replica fewer."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddnodedown

      - alert: SharddNoQuorum
        # A node that is cut off sees no quorum either, so its view counts only while no meta leader knows better.
        expr: |
          max by (job) (
            shardd_driver_problem_shards{kind="without_quorum"} or shardd_driver_failed_check{check="leaders"}
              or (shardd_node_failed_check{check="quorums"} unless on (job) shardd_driver_active == 1)
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shards of {{ $labels.job }} have no quorum"
          description: "For some shards, a majority of the replicas is on nodes that are down or partitioned. Reads and writes of these shards time out."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddnoquorum

      - alert: SharddWritesRefused
        expr: max by (job) (shardd_driver_failed_check{check="writes"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Shards of {{ $labels.job }} accept no puts"
          description: "Some shards have a leader, but refuse puts or cannot replicate them. `shardctl health` says why."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddwritesrefused

      - alert: SharddNoNodeToSpare
        # A node that is down has an alert of its own.
        expr: max by (job) (shardd_driver_failed_check{check="a node to spare"}) == 1 unless on (job) up{job=~"shardd.*"} == 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} cannot spare a node"
          description: "All nodes run, but some shards would stop if one of them failed. `shardctl health` names the voters that lag or are missing."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddnonodetospare

      - alert: SharddNoZoneToSpare
        expr: max by (job) (shardd_driver_failed_check{check="a zone to spare"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} cannot spare a zone"
          description: "Some shards would stop if one region, zone, rack or host were lost. `shardctl health` names the shards and the place."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddnozonetospare

      - alert: SharddNoDriver
        expr: max by (job) (shardd_driver_active) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The meta shard of {{ $labels.job }} has no leader"
          description: "The placement driver is not running, because the meta shard has no leader. Shards keep serving, but none is repaired, split or moved."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddnodriver

      - alert: SharddUnderReplicated
        # One or two nodes cannot hold three replicas.
        expr: |
          max by (job) (shardd_driver_problem_shards{kind="short_of_voters"}) > 0
            and on (job) count by (job) (up{job=~"shardd.*"}) > 2
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.job }} lack replicas"
          description: "{{ $value }} shards have been under-replicated for half an hour. They may lose their quorum if another node fails."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddunderreplicated

      - alert: SharddDiskFull
        expr: shardd_engine_disk_space_level >= 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "{{ $labels.instance }} has less free space than disk-low, and rejects writes that add data. It still serves reads and deletes."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#shardddiskfull

      - alert: SharddDiskLow
        expr: shardd_engine_disk_free_bytes < shardd_engine_disk_margin_bytes and shardd_engine_disk_space_level == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is filling up"
          description: "{{ $labels.instance }} is close to disk-low. Below that, it gives its leaderships to nodes with space, or rejects writes that add data."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#shardddisklow

      - alert: SharddDamage
        expr: shardd_node_failed_check{check="damage"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has damaged data"
          description: "{{ $labels.instance }} has found damaged files, or replicas on it have stopped because of an error. Other replicas serve their shards."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#shardddamage

      - alert: SharddOldCopy
        expr: shardd_node_failed_check{check="copies"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has detected an old copy of a node's data"
          description: "A replica has acknowledged writes that the rest of its shard has forgotten, because other nodes run on old copies."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddoldcopy

      - alert: SharddNodesCutOff
        # A node that is down is out of reach as well, and has an alert of its own.
        expr: |
          max by (job, instance) (shardd_node_failed_check{check=~"reachable|reaches others"}) == 1
            unless on (job) up{job=~"shardd.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} and other nodes cannot reach each other"
          description: "The process of {{ $labels.instance }} runs, but connections between it and other nodes fail."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddnodescutoff

      - alert: SharddFrozenShard
        expr: shardd_node_failed_check{check="merges"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A shard led by {{ $labels.instance }} stays frozen"
          description: "A merge has stopped halfway, and its shard serves neither reads nor writes."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddfrozenshard

      - alert: SharddFullShard
        expr: shardd_shard_full_shards > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards led by {{ $labels.instance }} are full"
          description: "These shards have reached twice the split size. They reject writes that add data until they have been split."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddfullshard

      - alert: SharddSlowNode
        expr: avg_over_time(shardd_node_slow[5m]) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $labels.cause }}"
          description: "{{ $labels.instance }} has given up its leaderships because of {{ $labels.cause }}. `shardctl health` shows the measurement."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddslownode

      - alert: SharddSlowDisk
        expr: rate(shardd_engine_commit_sync_seconds_sum[5m]) / rate(shardd_engine_commit_sync_seconds_count[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: "A synced write takes {{ $value | humanizeDuration }} on average. Every write to a shard waits for that."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddslowdisk

      - alert: SharddWriteStalls
        expr: rate(shardd_engine_write_stall_seconds_total[5m]) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.instance }} stall"
          description: "Writes are stalled for {{ $value | humanizePercentage }} of the time, because flushes and compactions cannot keep up."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddwritestalls

      - alert: SharddSnapshotsFail
        expr: sum by (job, instance, side) (increase(shardd_snapshotter_ended_total{result="failed"}[30m])) > 3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Snapshots of {{ $labels.instance }} fail"
          description: "More than three Raft snapshots have failed within half an hour ({{ $labels.side }}). Replicas that need a snapshot cannot catch up."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddsnapshotsfail

      - alert: SharddStuckLock
        expr: max by (job) (shardd_txn_oldest_lock_seconds) > 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Keys of {{ $labels.job }} stay locked"
          description: "A batch has held its locks for {{ $value | humanizeDuration }}, and requests for its keys time out. `shardctl locks` shows them."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddstucklock

      - alert: SharddBackupOverdue
        expr: time() - max by (job, schedule) (shardd_backup_overdue_timestamp_seconds) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Backups of the schedule {{ $labels.schedule }} are overdue"
          description: "The schedule has missed two backups since its last successful one. `shardctl backup status` says why."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddbackupoverdue

      - alert: SharddBackupMissing
        expr: >-
          time() - max by (job, schedule) (shardd_backup_checked_timestamp_seconds)
          and max by (job, schedule) (shardd_backup_missing) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The storage lacks the last backup{{ with $labels.schedule }} of the schedule {{ . }}{{ end }}, or cannot be read"
          description: "The storage was last read {{ $value | humanizeDuration }} ago. `shardctl backup status` says what it had."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddbackupmissing

      - alert: SharddRestorePointOld
        expr: >-
          time() - max by (job) (shardd_backup_archive_restore_point_timestamp_seconds) > 300
          or time() - max by (job) (shardd_restore_standby_restore_point_timestamp_seconds) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The newest restore point of the archive or the standby is {{ $value | humanizeDuration }} old"
          description: "All later writes would be lost with the source cluster. `shardctl backup status` says why."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddrestorepointold

      - alert: SharddArchiveFailing
        expr: >-
          max by (job) (shardd_backup_archive_failing) > 0
          or max by (job) (increase(shardd_backup_archive_holes_total[1h])) > 0
          or max by (job) (shardd_restore_standby_failing) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The archive has lost a file, a node cannot use it, or the standby does not advance or could not take over"
          description: "A restore or a failover may lack writes. `shardctl backup status` says why."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddarchivefailing

      - alert: SharddKeyspaceNearQuota
        expr: max by (job, keyspace) (shardd_keyspace_bytes / (shardd_keyspace_quota_bytes > 0)) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has used {{ $value | humanizePercentage }} of its quota"
          description: "At its quota, a keyspace rejects puts and new leases. Raise the quota with `shardctl keyspace set`, or delete keys and compact the history."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddkeyspacenearquota

      - alert: SharddKeyspaceBacklog
        expr: max by (job, keyspace) (shardd_keyspace_backlog_wait_seconds) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has not copied its writes to its shards for {{ $value | humanizeDuration }}"
          description: "One of its shards takes no writes. The keyspace rejects puts and new leases once its backlog is full. `shardctl health` names the cause."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddkeyspacebacklog

      - alert: SharddCertificate
        expr: shardd_node_failed_check{check="certificate"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} or a CA above it expires soon"
          description: "The node's certificate or a CA above it expires within a week (or within a tenth of a short lifetime), or renewed files could not be loaded. After that, other nodes and clients reject the node. `shardctl health` names the certificate. If it is a CA, renew the CA first."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddcertificate

      - alert: SharddClock
        expr: abs(shardd_node_clock_timestamp_seconds - timestamp(shardd_node_clock_timestamp_seconds)) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong"
          description: "The clock is {{ $value | humanizeDuration }} away from the clock of Prometheus. At ten seconds or more, the node rejects valid tokens."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddclock

      # All other checks of a node, so that none goes unnoticed.
      - alert: SharddFailedCheck
        expr: shardd_node_failed_check{check!~"space|damage|copies|reachable|reaches others|merges|certificate|quorums|speed"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails its check \"{{ $labels.check }}\""
          description: "The check has failed for ten minutes. `shardctl health` says why."
          runbook_url: https://github.com/shardd/shardd/blob/main/docs/runbooks/alerts.md#sharddfailedcheck
