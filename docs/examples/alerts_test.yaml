# What the alarms of alerts.yaml go off for, and what not: promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a cluster that is well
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
      - {series: 'keycustodian_warnings{instance="a", topic="weakness"}', values: '2x60'} # as it was set up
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
            exp_annotations: {summary: "b does not answer: it is down, or waits for its seal secret (nodectl seal enter): see there systemctl status keycustodian", manual: docs/repair/repair.md}
      - alertname: CustodiansWithoutQuorum
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations: {summary: "a hears from no majority: changes are refused there, and uses once its state is too old", manual: docs/repair/repair.md}
      - alertname: CustodianPINTriesLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations: {summary: "the device of a takes 2 more wrong PINs: find the right one before it is sent again, nodectl device info", manual: docs/tasks/pins.md}
      - {alertname: CustodianCutOff, eval_time: 20m, exp_alerts: []} # b is down, and that is said
  - name: a node is cut off, one is sealed, and one has lost its share and its room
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
            exp_annotations: {summary: "a does not reach 1 members, and Prometheus reaches all: nodectl cluster diagnose says which way is cut", manual: docs/repair/repair.md}
      - alertname: CustodianSealed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: b}
            exp_annotations: {summary: "b lacks its device's PIN: nodectl device enter pin, on that node", manual: docs/tasks/pins.md}
      - alertname: CustodianNotReady # and not for b: one alarm for one thing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: c}
            exp_annotations: {summary: "c uses no keys: nodectl cluster status says why", manual: docs/repair/repair.md}
      - alertname: CustodianShareLost
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: c}
            exp_annotations: {summary: "c has no good share of the DKEK: nodectl dkek status", manual: docs/repair/repair-shares.md}
      - alertname: CustodianDiskFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: c}
            exp_annotations: {summary: "the disk of c has 1MiB left: without room for its log it takes part in no change", manual: docs/repair/repair-start.md}
  - name: what no other alarm has, each thing once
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
            exp_annotations: {summary: "the custodians warn of \"lost\": nodectl cluster diagnose says what it is and what mends it", manual: docs/repair/repair.md}
      - alertname: CustodianRecordDamaged
        eval_time: 45m
        exp_alerts:
          - exp_labels: {instance: b, topic: record}
            exp_annotations: {summary: "b has 2 records of its own that it cannot trust: nodectl cluster diagnose", manual: docs/repair/repair.md}
      - alertname: CustodiansLogTimeAhead
        eval_time: 45m
        exp_alerts:
          - exp_annotations: {summary: "the log's time is 2h 0m 0s ahead, and what is opened lasts that much longer", manual: docs/repair/repair-start.md}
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
            exp_annotations: {summary: "the best-effort audit sink syslog:/dev/log of a fails: nodectl cluster diagnose", manual: docs/tasks/audit.md}
      - alertname: CustodianAuditRecordsLost
        eval_time: 15m
      - alertname: CustodianAuditRecordsLost
        eval_time: 35m
        exp_alerts:
          - exp_labels: {instance: a, sink: "syslog:/dev/log", mode: best-effort}
            exp_annotations: {summary: "records of a will never reach the audit sink syslog:/dev/log: nodectl audit verify names them", manual: docs/tasks/audit.md}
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
          - exp_annotations: {summary: "a scheduled drill waits for the operators: nodectl cluster status names it, nodectl ceremony approve lets it run", manual: docs/tasks/backups.md}
      - alertname: CustodiansDrillOld
        eval_time: 70m
      - alertname: CustodiansDrillOld
        eval_time: 150m
        exp_alerts:
          - exp_annotations: {summary: "no drill has proven lately that a restore would work: nodectl cluster status says why, nodectl dkek drill runs one", manual: docs/tasks/backups.md}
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
          - exp_annotations: {summary: "a loss of all nodes would lose 5 key versions and 2 other changes of the last 30m 0s", manual: docs/tasks/backups.md}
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
          - exp_annotations: {summary: "a loss of all nodes would lose 5 key versions and 2 other changes of the last 2d 0h 15m 0s", manual: docs/tasks/backups.md}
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
          - exp_annotations: {summary: "the custodians have keys, and no backup of the last two days: nodectl cluster backup, or set backup-dir", manual: docs/tasks/backups.md}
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
            exp_annotations: {summary: "the protection required_sinks is bad: nodectl cluster diagnose says why, and what to do", manual: docs/tasks/monitoring.md}
  - name: a client ends soon
    interval: 1m
    input_series:
      - {series: 'keycustodian_clients_ending{instance="a"}', values: '0x40 1x60'}
    alert_rule_test:
      - alertname: CustodiansClientEnds
        eval_time: 60m
      - alertname: CustodiansClientEnds
        eval_time: 80m
        exp_alerts:
          - exp_annotations: {summary: "a client ends soon: nodectl cluster status names it, nodectl client set --valid-for moves its end", manual: docs/tasks/clients.md}
  - name: Prometheus watches no custodian
    interval: 1m
    input_series:
      - {series: 'up{job="another"}', values: '1x60'}
    alert_rule_test:
      - alertname: CustodiansNotWatched
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: keycustodian}
            exp_annotations: {summary: "Prometheus has no job keycustodian, so that no other alarm can go off", manual: docs/tasks/monitoring.md}
