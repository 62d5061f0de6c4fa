# /etc/prometheus/keycustodian.rules.yaml: alerts for a cluster that is scraped as the job
# keycustodian. Setup and metrics: docs/tasks/monitoring.md. The annotation "manual" names
# the page with the procedure; the packages have it below /usr/share/doc/keycustodian.
groups:
  - name: keycustodian
    rules:
      - alert: CustodianDown
        expr: up{job="keycustodian"} == 0
        for: 2m
        annotations:
          # Without its seal secret a node has no key to answer with, nor figures for CustodianSealed.
          summary: "{{ $labels.instance }} does not answer: it is down, or waits for its seal secret (nodectl seal enter): see there systemctl status keycustodian"
          manual: docs/repair/repair.md
      - alert: CustodiansNotWatched
        expr: absent(up{job="keycustodian"})
        for: 10m
        annotations:
          summary: "Prometheus has no job keycustodian, so that no other alarm can go off"
          manual: docs/tasks/monitoring.md
      - alert: CustodianSealed
        expr: keycustodian_sealed == 1
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} lacks its device's PIN: nodectl device enter pin, on that node"
          manual: docs/tasks/pins.md
      - alert: CustodianNotReady
        expr: keycustodian_ready == 0 and keycustodian_sealed == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} uses no keys: nodectl cluster status says why"
          manual: docs/repair/repair.md
      - alert: CustodiansWithoutQuorum
        expr: keycustodian_quorum == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} hears from no majority: changes are refused there, and uses once its state is too old"
          manual: docs/repair/repair.md
      - alert: CustodianShareLost
        expr: keycustodian_share_healthy == 0 and keycustodian_dkek_epoch > 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} has no good share of the DKEK: nodectl dkek status"
          manual: docs/repair/repair-shares.md
      - alert: CustodianKeysOnTooFewDevices
        expr: max(keycustodian_key_versions_short) > 0
        for: 30m
        annotations:
          summary: "{{ $value }} key versions are on fewer devices than their policy wants: nodectl cluster status"
          manual: docs/repair/repair-device.md
      - alert: CustodianRestoreFails
        expr: keycustodian_restore_failed > 0
        for: 15m
        annotations:
          summary: "the device of {{ $labels.instance }} does not take {{ $value }} key versions: nodectl device info"
          manual: docs/repair/repair-device.md
      - alert: CustodianPINTriesLow
        expr: keycustodian_device_pin_tries >= 0 and keycustodian_device_pin_tries < 3
        for: 1m
        annotations:
          summary: "the device of {{ $labels.instance }} takes {{ $value }} more wrong PINs: find the right one before it is sent again, nodectl device info"
          manual: docs/tasks/pins.md
      - alert: CustodianDiskFull
        expr: keycustodian_disk_free_bytes >= 0 and keycustodian_disk_free_bytes < 512 * 1024 * 1024
        for: 5m
        annotations:
          summary: "the disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left: without room for its log it takes part in no change"
          manual: docs/repair/repair-start.md
      - alert: CustodianCutOff
        expr: keycustodian_members - keycustodian_members_reachable > 0 and on() (min(up{job="keycustodian"}) == 1)
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} does not reach {{ $value }} members, and Prometheus reaches all: nodectl cluster diagnose says which way is cut"
          manual: docs/repair/repair.md
      - alert: CustodianClockWrong
        expr: abs(keycustodian_clock_ahead_seconds) > 30
        for: 10m
        annotations:
          summary: "the clock of {{ $labels.instance }} is {{ $value }} s ahead of the others'"
          manual: docs/repair/repair-start.md
      - alert: CustodiansLogTimeAhead
        expr: max(keycustodian_log_time_ahead_seconds) > 60
        for: 10m
        annotations:
          summary: "the log's time is {{ $value | humanizeDuration }} ahead, and what is opened lasts that much longer"
          manual: docs/repair/repair-start.md
      - alert: CustodianRecordDamaged
        expr: keycustodian_warnings{topic="record"} > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} records of its own that it cannot trust: nodectl cluster diagnose"
          manual: docs/repair/repair.md
      - alert: CustodianAuditSinkFails
        expr: keycustodian_audit_sink_up == 0
        for: 2m
        annotations:
          summary: "the {{ $labels.mode }} audit sink {{ $labels.sink }} of {{ $labels.instance }} fails: nodectl cluster diagnose"
          manual: docs/tasks/audit.md
      - alert: CustodianAuditRecordsLost
        expr: increase(keycustodian_audit_sink_lost_total[1h]) > 0
        annotations:
          summary: "records of {{ $labels.instance }} will never reach the audit sink {{ $labels.sink }}: nodectl audit verify names them"
          manual: docs/tasks/audit.md
      - alert: CustodiansDrillWaits
        expr: max(keycustodian_drill_waiting) > 0
        for: 2m
        annotations:
          summary: "a scheduled drill waits for the operators: nodectl cluster status names it, nodectl ceremony approve lets it run"
          manual: docs/tasks/backups.md
      - alert: CustodiansDrillOld # three days later than the schedule wants, or after 93 days without one
        expr: >-
          max(keycustodian_keys) > 0 unless on()
          (min(keycustodian_drill_age_seconds >= 0) < 3 * 24 * 3600 + (min(keycustodian_drill_every_seconds > 0) or vector(90 * 24 * 3600)))
        for: 1h
        annotations:
          summary: "no drill has proven lately that a restore would work: nodectl cluster status says why, nodectl dkek drill runs one"
          manual: docs/tasks/backups.md
      - alert: CustodiansBackupOld
        expr: max(keycustodian_keys) > 0 unless on() (keycustodian_backup_age_seconds >= 0 < 2 * 24 * 3600)
        for: 1h
        annotations:
          summary: "the custodians have keys, and no backup of the last two days: nodectl cluster backup, or set backup-dir"
          manual: docs/tasks/backups.md
      - alert: CustodiansOffsiteBackupBehind # when a fetcher is late, or after two days without one
        expr: >-
          min(keycustodian_offsite_lag_seconds and keycustodian_quorum == 1) > 0 and on()
          (max(keycustodian_protection{name="backups"}) == 0 or min(keycustodian_offsite_lag_seconds and keycustodian_quorum == 1) > 2 * 24 * 3600)
        for: 5m
        annotations:
          summary: >-
            a loss of all nodes would lose {{ query "max(keycustodian_offsite_missing_versions)" | first | value }} key versions and
            {{ query "max(keycustodian_offsite_missing_changes)" | first | value }} other changes of the last {{ $value | humanizeDuration }}
          manual: docs/tasks/backups.md
      - alert: CustodiansClientEnds
        expr: max(keycustodian_clients_ending) > 0
        for: 30m
        annotations:
          summary: "a client ends soon: nodectl cluster status names it, nodectl client set --valid-for moves its end"
          manual: docs/tasks/clients.md
      - alert: CustodiansProtectionBad
        expr: count by (name) (keycustodian_protection == 0) > 0
        for: 10m
        annotations:
          summary: "the protection {{ $labels.name }} is bad: nodectl cluster diagnose says why, and what to do"
          manual: docs/tasks/monitoring.md
      - alert: CustodiansWarn # of what no other alarm is for
        expr: max by (topic) (keycustodian_warnings{topic=~"audit|distance|shared|lost|restore|restored|reshare|drill|ceremony|removal|replaced|former_device|weak_keys|deleted_in_use|former_operator|escrow|backup|rule|key_clients|login|certificate|key_certificate|rotation|limit|rekey|second_cluster"}) > 0
        for: 30m
        annotations:
          summary: "the custodians warn of \"{{ $labels.topic }}\": nodectl cluster diagnose says what it is and what mends it"
          manual: docs/repair/repair.md
