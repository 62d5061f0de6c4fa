# /etc/prometheus/keycustodian.rules.yaml: alerts for a cluster that is scraped as the job
# keycustodian. Setup and metrics: docs/tasks/monitoring.md. The annotation "manual" names
# the page with the procedure; the packages have it below /usr/share/doc/PACKAGE.
groups:
  - name: keycustodian
    rules:
      - alert: CustodianDown
        expr: up{job="keycustodian"} == 0
        for: 2m
        annotations:
          # A node without its seal secret cannot serve metrics, so CustodianSealed does not fire.
          summary: "{{ $labels.instance }} is down or waiting for its seal secret: on that node, run systemctl status keycustodian, and nodectl seal enter if it is sealed"
          manual: docs/repair/repair.md
      - alert: CustodiansNotWatched
        expr: absent(up{job="keycustodian"})
        for: 10m
        annotations:
          summary: "Prometheus has no job named keycustodian, so the cluster is not monitored"
          manual: docs/tasks/monitoring.md
      - alert: CustodianSealed
        expr: keycustodian_sealed == 1
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} needs its device's PIN: run nodectl device enter pin on that node"
          manual: docs/tasks/pins.md
      - alert: CustodianNotReady
        expr: keycustodian_ready == 0 and keycustodian_sealed == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} cannot serve key operations: run nodectl cluster status"
          manual: docs/repair/repair.md
      - alert: CustodiansWithoutQuorum
        expr: keycustodian_quorum == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} has no quorum: it refuses changes, and also refuses key operations once its state is too stale"
          manual: docs/repair/repair.md
      - alert: CustodianShareLost
        expr: keycustodian_share_healthy == 0 and keycustodian_dkek_epoch > 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} has no valid DKEK share: run nodectl dkek status"
          manual: docs/repair/repair-shares.md
      - alert: CustodianKeysOnTooFewDevices
        expr: max(keycustodian_key_versions_short) > 0
        for: 30m
        annotations:
          summary: "{{ $value }} key versions are on fewer devices than their policy requires: run nodectl cluster status"
          manual: docs/repair/repair-device.md
      - alert: CustodianRestoreFails
        expr: keycustodian_restore_failed > 0
        for: 15m
        annotations:
          summary: "the device of {{ $labels.instance }} failed to load {{ $value }} key versions: run nodectl device info"
          manual: docs/repair/repair-device.md
      - alert: CustodianPINTriesLow
        expr: keycustodian_device_pin_tries >= 0 and keycustodian_device_pin_tries < 3
        for: 1m
        annotations:
          summary: "the device of {{ $labels.instance }} has {{ $value }} PIN tries left: check the PIN before you try again, and see nodectl device info"
          manual: docs/tasks/pins.md
      - alert: CustodianDiskFull
        expr: keycustodian_disk_free_bytes >= 0 and keycustodian_disk_free_bytes < 512 * 1024 * 1024
        for: 5m
        annotations:
          summary: "the disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left: free some space, because the node cannot store changes on a full disk"
          manual: docs/repair/repair-start.md#free-disk-space
      - alert: CustodianCutOff
        expr: keycustodian_members - keycustodian_members_reachable > 0 and on() (min(up{job="keycustodian"}) == 1)
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} members, although all nodes are up: run nodectl cluster diagnose to find the broken connections"
          manual: docs/repair/repair.md
      - alert: CustodianClockWrong
        expr: abs(keycustodian_clock_ahead_seconds) > 30
        for: 10m
        annotations:
          summary: "the clock of {{ $labels.instance }} is {{ $value }} s ahead of the other nodes' clocks"
          manual: docs/repair/repair-start.md#correct-a-clock
      - alert: CustodiansLogTimeAhead
        expr: max(keycustodian_log_time_ahead_seconds) > 60
        for: 10m
        annotations:
          summary: "the time in the Raft log is {{ $value | humanizeDuration }} ahead, so new ceremonies expire that much later"
          manual: docs/repair/repair-start.md#correct-a-clock
      - alert: CustodianRecordDamaged
        expr: keycustodian_warnings{topic="record"} > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged or untrusted local records: run nodectl cluster diagnose"
          manual: docs/repair/repair.md
      - alert: CustodiansRestartUnsafe
        expr: max(keycustodian_warnings{topic="restart"}) > 0
        for: 10m
        annotations:
          summary: "a node would not work after a restart: run nodectl cluster diagnose before you restart any node"
          manual: docs/repair/repair-start.md#if-a-node-would-not-restart
      - alert: CustodianAuditSinkFails
        expr: keycustodian_audit_sink_up == 0
        for: 2m
        annotations:
          summary: "the {{ $labels.mode }} audit sink {{ $labels.sink }} of {{ $labels.instance }} is failing: run nodectl cluster diagnose"
          manual: docs/tasks/audit.md
      - alert: CustodianAuditRecordsLost
        expr: increase(keycustodian_audit_sink_lost_total[1h]) > 0
        annotations:
          summary: "records of {{ $labels.instance }} will never reach the audit sink {{ $labels.sink }}: run nodectl audit verify to list them"
          manual: docs/tasks/audit.md
      - alert: CustodiansDrillWaits
        expr: max(keycustodian_drill_waiting) > 0
        for: 2m
        annotations:
          summary: "a scheduled drill is waiting for approval: find its ID with nodectl cluster status, then run nodectl approve ID"
          manual: docs/tasks/backups.md#run-a-drill
      - alert: CustodiansDrillOld # three days overdue, or after 93 days if there is no schedule
        expr: >-
          max(keycustodian_keys) > 0 unless on()
          (min(keycustodian_drill_age_seconds >= 0) < 3 * 24 * 3600 + (min(keycustodian_drill_every_seconds > 0) or vector(90 * 24 * 3600)))
        for: 1h
        annotations:
          summary: "the recovery drill is overdue: check nodectl cluster status, then run nodectl dkek drill"
          manual: docs/tasks/backups.md#run-a-drill
      - alert: CustodiansBackupOld
        expr: max(keycustodian_keys) > 0 unless on() (keycustodian_backup_age_seconds >= 0 < 2 * 24 * 3600)
        for: 1h
        annotations:
          summary: "the cluster's keys have not been backed up in the last two days: run nodectl cluster backup, or set backup-dir"
          manual: docs/tasks/backups.md
      - alert: CustodiansOffsiteBackupBehind # when a fetcher is late, or after two days without one
        expr: >-
          min(keycustodian_offsite_lag_seconds and keycustodian_quorum == 1) > 0 and on()
          (max(keycustodian_protection{name="backups"}) == 0 or min(keycustodian_offsite_lag_seconds and keycustodian_quorum == 1) > 2 * 24 * 3600)
        for: 5m
        annotations:
          summary: >-
            the off-site backups are missing {{ query "max(keycustodian_offsite_missing_versions)" | first | value }} key versions and
            {{ query "max(keycustodian_offsite_missing_changes)" | first | value }} other changes from the last {{ $value | humanizeDuration }}
          manual: docs/tasks/backups.md
      - alert: CustodiansClientEnds
        expr: max(keycustodian_clients_ending) > 0
        for: 30m
        annotations:
          summary: "a client expires soon: find it with nodectl cluster status, and extend it with nodectl client set --valid-for"
          manual: docs/tasks/clients.md
      - alert: CustodiansProtectionBad
        expr: count by (name) (keycustodian_protection == 0) > 0
        for: 10m
        annotations:
          summary: "the protection {{ $labels.name }} is bad: run nodectl cluster diagnose for the cause and remedy"
          manual: docs/tasks/monitoring.md
      - alert: CustodiansWarn # warnings that no other alert covers
        expr: max by (topic) (keycustodian_warnings{topic=~"audit|distance|shared|lost|restore|restored|reshare|drill|ceremony|removal|replaced|former_device|weak_keys|deleted_in_use|former_operator|escrow|backup|rule|key_clients|login|certificate|key_certificate|rotation|limit|rekey|second_cluster"}) > 0
        for: 30m
        annotations:
          summary: "the cluster has a warning with the topic \"{{ $labels.topic }}\": run nodectl cluster diagnose for the cause and remedy"
          manual: docs/repair/repair.md
