# Tests for alerts.yaml. Run them with: promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster
    interval: 1m
    input_series:
      - {series: 'up{job="keycustodian", instance="a"}', values: '1x60'}
      - {series: 'keycustodian_sealed{instance="a"}', values: '0x60'}
      - {series: 'keycustodian_ready{instance="a"}', values: '1x60'}
      - {series: 'keycustodian_quorum{instance="a"}', values: '1x60'}
      - {series: 'keycustodian_share_healthy{instance="a"}', values: '1x60'}
      - {series: 'keycustodian_dkek_epoch{instance="a"}', values: '1x60'}
      - {series: 'keycustodian_key_versions_short{instance="a"}', values: '0x60'}
      - {series: 'keycustodian_restore_failed{instance="a"}', values: '0x60'}
      - {series: 'keycustodian_device_pin_tries{instance="a"}', values: '3x60'}
      - {series: 'keycustodian_disk_free_bytes{instance="a"}', values: '9e9x60'}
      - {series: 'keycustodian_members{instance="a"}', values: '3x60'}
      - {series: 'keycustodian_members_reachable{instance="a"}', values: '3x60'}
      - {series: 'keycustodian_log_time_ahead_seconds{instance="a"}', values: '0x60'}
      - {series: 'keycustodian_warnings{instance="a", topic="record"}', values: '0x60'}
      - {series: 'keycustodian_warnings{instance="a", topic="lost"}', values: '0x60'}
      - {series: 'keycustodian_warnings{instance="a", topic="weakness"}', values: '2x60'} # caused by the chosen configuration
      - {series: 'keycustodian_clock_ahead_seconds{instance="a"}', values: '0.2x60'}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 1h, exp_samples: []}
  - name: two of three nodes are gone, and the third one's device has a wrong PIN
    interval: 1m
    input_series:
      - {series: 'up{job="keycustodian", instance="a"}', values: '1x60'}
      - {series: 'up{job="keycustodian", instance="b"}', values: '1x9 0x50'}
      - {series: 'keycustodian_quorum{instance="a"}', values: '1x9 0x50'}
      - {series: 'keycustodian_members{instance="a"}', values: '3x60'}
      - {series: 'keycustodian_members_reachable{instance="a"}', values: '3x9 1x50'}
      - {series: 'keycustodian_device_pin_tries{instance="a"}', values: '3x9 2x50'}
    alert_rule_test:
      - {alertname: CustodianDown, eval_time: 9m, exp_alerts: []}
      - {alertname: CustodiansWithoutQuorum, eval_time: 9m, exp_alerts: []}
      - alertname: CustodianDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: keycustodian, instance: b}
            exp_annotations: {summary: "b is down or waiting for its seal secret: on that node, run systemctl status keycustodian, and nodectl seal enter if it is sealed", manual: docs/repair/repair.md}
      - alertname: CustodiansWithoutQuorum
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations: {summary: "a has no quorum: it refuses changes, and also refuses key operations once its state is too stale", manual: docs/repair/repair.md}
      - alertname: CustodianPINTriesLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations: {summary: "the device of a has 2 PIN tries left: check the PIN before you try again, and see nodectl device info", manual: docs/tasks/pins.md}
      - {alertname: CustodianCutOff, eval_time: 20m, exp_alerts: []} # CustodianDown already reports b
  - name: a node is cut off, one is sealed, and one has a lost share and a full disk
    interval: 1m
    input_series:
      - {series: 'up{job="keycustodian", instance="a"}', values: '1x60'}
      - {series: 'up{job="keycustodian", instance="b"}', values: '1x60'}
      - {series: 'keycustodian_members{instance="a"}', values: '3x60'}
      - {series: 'keycustodian_members_reachable{instance="a"}', values: '2x60'}
      - {series: 'keycustodian_sealed{instance="b"}', values: '1x60'}
      - {series: 'keycustodian_ready{instance="b"}', values: '0x60'}
      - {series: 'keycustodian_sealed{instance="c"}', values: '0x60'}
      - {series: 'keycustodian_ready{instance="c"}', values: '0x60'}
      - {series: 'keycustodian_share_healthy{instance="c"}', values: '0x60'}
      - {series: 'keycustodian_dkek_epoch{instance="c"}', values: '2x60'}
      - {series: 'keycustodian_disk_free_bytes{instance="c"}', values: '1048576x60'}
    alert_rule_test:
      - alertname: CustodianCutOff
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations: {summary: "a cannot reach 1 members, although all nodes are up: run nodectl cluster diagnose to find the broken connections", manual: docs/repair/repair.md}
      - alertname: CustodianSealed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: b}
            exp_annotations: {summary: "b needs its device's PIN: run nodectl device enter pin on that node", manual: docs/tasks/pins.md}
      - alertname: CustodianNotReady # CustodianSealed already reports b
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: c}
            exp_annotations: {summary: "c cannot serve key operations: run nodectl cluster status", manual: docs/repair/repair.md}
      - alertname: CustodianShareLost
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: c}
            exp_annotations: {summary: "c has no valid DKEK share: run nodectl dkek status", manual: docs/repair/repair-shares.md}
      - alertname: CustodianDiskFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: c}
            exp_annotations: {summary: "the disk of c has 1MiB left: free some space, because the node cannot store changes on a full disk", manual: docs/repair/repair-start.md#free-disk-space}
  - name: each warning fires only one alert
    interval: 1m
    input_series:
      - {series: 'up{job="keycustodian", instance="a"}', values: '1x60'}
      - {series: 'up{job="keycustodian", instance="b"}', values: '1x60'}
      - {series: 'keycustodian_warnings{instance="a", topic="lost"}', values: '1x60'}
      - {series: 'keycustodian_warnings{instance="b", topic="lost"}', values: '1x60'}
      - {series: 'keycustodian_warnings{instance="b", topic="record"}', values: '2x60'}
      - {series: 'keycustodian_log_time_ahead_seconds{instance="a"}', values: '7200x60'}
      - {series: 'keycustodian_log_time_ahead_seconds{instance="b"}', values: '7200x60'}
    alert_rule_test:
      - alertname: CustodiansWarn
        eval_time: 45m
        exp_alerts:
          - exp_labels: {topic: lost}
            exp_annotations: {summary: "the cluster has a warning with the topic \"lost\": run nodectl cluster diagnose for the cause and remedy", manual: docs/repair/repair.md}
      - alertname: CustodianRecordDamaged
        eval_time: 45m
        exp_alerts:
          - exp_labels: {instance: b, topic: record}
            exp_annotations: {summary: "b has 2 damaged or untrusted local records: run nodectl cluster diagnose", manual: docs/repair/repair.md}
      - alertname: CustodiansLogTimeAhead
        eval_time: 45m
        exp_alerts:
          - exp_annotations: {summary: "the time in the Raft log is 2h 0m 0s ahead, so new ceremonies expire that much later", manual: docs/repair/repair-start.md#correct-a-clock}
  - name: a running node has lost a file
    interval: 1m
    input_series:
      - {series: 'keycustodian_warnings{instance="a", topic="restart"}', values: '1x60'}
    alert_rule_test:
      - alertname: CustodiansRestartUnsafe
        eval_time: 15m
        exp_alerts:
          - exp_annotations: {summary: "a node would not work after a restart: run nodectl cluster diagnose before you restart any node", manual: docs/repair/repair-start.md#if-a-node-would-not-restart}
  - name: an audit sink fails, and later loses records
    interval: 1m
    input_series:
      - {series: 'keycustodian_audit_sink_up{instance="a", sink="syslog:/dev/log", mode="best-effort"}', values: '1x9 0x50'}
      - {series: 'keycustodian_audit_sink_lost_total{instance="a", sink="syslog:/dev/log", mode="best-effort"}', values: '0x29 5+5x30'}
    alert_rule_test:
      - alertname: CustodianAuditSinkFails
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, sink: "syslog:/dev/log", mode: best-effort}
            exp_annotations: {summary: "the best-effort audit sink syslog:/dev/log of a is failing: run nodectl cluster diagnose", manual: docs/tasks/audit.md}
      - alertname: CustodianAuditRecordsLost
        eval_time: 15m
      - alertname: CustodianAuditRecordsLost
        eval_time: 35m
        exp_alerts:
          - exp_labels: {instance: a, sink: "syslog:/dev/log", mode: best-effort}
            exp_annotations: {summary: "records of a will never reach the audit sink syslog:/dev/log: run nodectl audit verify to list them", manual: docs/tasks/audit.md}
  - name: a scheduled drill is not approved
    interval: 1m
    input_series:
      - {series: 'keycustodian_keys{instance="a"}', values: '3x200'}
      - {series: 'keycustodian_drill_every_seconds{instance="a"}', values: '86400x200'}
      - {series: 'keycustodian_drill_age_seconds{instance="a"}', values: '340800+60x200'}
      - {series: 'keycustodian_drill_age_seconds{instance="b"}', values: '-1x200'}
      - {series: 'keycustodian_drill_waiting{instance="a"}', values: '0x10 1x190'}
    alert_rule_test:
      - alertname: CustodiansDrillWaits
        eval_time: 9m
      - alertname: CustodiansDrillWaits
        eval_time: 20m
        exp_alerts:
          - exp_annotations: {summary: "a scheduled drill is waiting for approval: find its ID with nodectl cluster status, then run nodectl approve ID", manual: docs/tasks/backups.md#run-a-drill}
      - alertname: CustodiansDrillOld
        eval_time: 70m
      - alertname: CustodiansDrillOld
        eval_time: 150m
        exp_alerts:
          - exp_annotations: {summary: "the recovery drill is overdue: check nodectl cluster status, then run nodectl dkek drill", manual: docs/tasks/backups.md#run-a-drill}
  - name: drills by hand
    interval: 1m
    input_series:
      - {series: 'keycustodian_keys{instance="a"}', values: '3x100'}
      - {series: 'keycustodian_drill_every_seconds{instance="a"}', values: '0x100'}
      - {series: 'keycustodian_drill_age_seconds{instance="a"}', values: '5000000+60x100'}
    alert_rule_test:
      - alertname: CustodiansDrillOld
        eval_time: 90m
  - name: the fetcher has stopped
    interval: 1m
    input_series:
      - {series: 'keycustodian_quorum{instance="a"}', values: '1x40'}
      - {series: 'keycustodian_offsite_lag_seconds{instance="a"}', values: '0+60x40'}
      - {series: 'keycustodian_offsite_missing_versions{instance="a"}', values: '5x40'}
      - {series: 'keycustodian_offsite_missing_changes{instance="a"}', values: '2x40'}
      - {series: 'keycustodian_protection{instance="a",name="backups"}', values: '1x15 0x25'}
      - {series: 'keycustodian_quorum{instance="cut-off"}', values: '0x40'}
      - {series: 'keycustodian_offsite_lag_seconds{instance="cut-off"}', values: '0x40'}
    alert_rule_test:
      - alertname: CustodiansOffsiteBackupBehind
        eval_time: 15m
      - alertname: CustodiansOffsiteBackupBehind
        eval_time: 30m
        exp_alerts:
          - exp_annotations: {summary: "the off-site backups are missing 5 key versions and 2 other changes from the last 30m 0s", manual: docs/tasks/backups.md}
  - name: no backup leaves the machines
    interval: 1m
    input_series:
      - {series: 'keycustodian_quorum{instance="a"}', values: '1x40'}
      - {series: 'keycustodian_offsite_lag_seconds{instance="a"}', values: '171900+60x40'}
      - {series: 'keycustodian_offsite_missing_versions{instance="a"}', values: '5x40'}
      - {series: 'keycustodian_offsite_missing_changes{instance="a"}', values: '2x40'}
      - {series: 'keycustodian_protection{instance="a",name="backups"}', values: '1x40'}
      - {series: 'keycustodian_quorum{instance="cut-off"}', values: '0x40'}
      - {series: 'keycustodian_offsite_lag_seconds{instance="cut-off"}', values: '0x40'}
    alert_rule_test:
      - alertname: CustodiansOffsiteBackupBehind
        eval_time: 15m
      - alertname: CustodiansOffsiteBackupBehind
        eval_time: 30m
        exp_alerts:
          - exp_annotations: {summary: "the off-site backups are missing 5 key versions and 2 other changes from the last 2d 0h 15m 0s", manual: docs/tasks/backups.md}
  - name: backups have stopped
    interval: 1m
    input_series:
      - {series: 'keycustodian_keys{instance="a"}', values: '3x200'}
      - {series: 'keycustodian_backup_age_seconds{instance="a"}', values: '168000+60x200'}
      - {series: 'keycustodian_backup_age_seconds{instance="b"}', values: '-1x200'}
    alert_rule_test:
      - alertname: CustodiansBackupOld
        eval_time: 70m
      - alertname: CustodiansBackupOld
        eval_time: 150m
        exp_alerts:
          - exp_annotations: {summary: "the cluster's keys have not been backed up in the last two days: run nodectl cluster backup, or set backup-dir", manual: docs/tasks/backups.md}
  - name: a member lacks the required sink, and another protection is unknown
    interval: 1m
    input_series:
      - {series: 'keycustodian_protection{instance="a",name="required_sinks"}', values: '1x20 0x40'}
      - {series: 'keycustodian_protection{instance="b",name="required_sinks"}', values: '-1x60'}
      - {series: 'keycustodian_protection{instance="a",name="dkek_access"}', values: '-1x60'}
    alert_rule_test:
      - alertname: CustodiansProtectionBad
        eval_time: 25m
      - alertname: CustodiansProtectionBad
        eval_time: 40m
        exp_alerts:
          - exp_labels: {name: required_sinks}
            exp_annotations: {summary: "the protection required_sinks is bad: run nodectl cluster diagnose for the cause and remedy", manual: docs/tasks/monitoring.md}
  - name: a client expires soon
    interval: 1m
    input_series:
      - {series: 'keycustodian_clients_ending{instance="a"}', values: '0x40 1x60'}
    alert_rule_test:
      - alertname: CustodiansClientEnds
        eval_time: 60m
      - alertname: CustodiansClientEnds
        eval_time: 80m
        exp_alerts:
          - exp_annotations: {summary: "a client expires soon: find it with nodectl cluster status, and extend it with nodectl client set --valid-for", manual: docs/tasks/clients.md}
  - name: Prometheus scrapes no node
    interval: 1m
    input_series:
      - {series: 'up{job="another"}', values: '1x60'}
    alert_rule_test:
      - alertname: CustodiansNotWatched
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: keycustodian}
            exp_annotations: {summary: "Prometheus has no job named keycustodian, so the cluster is not monitored", manual: docs/tasks/monitoring.md}
