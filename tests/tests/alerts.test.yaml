# `promtool test rules` reads this: when alerts fire, and when they must not. tests/monitoring.rs runs it.
rule_files: [../../deploy/monitoring/alerts.yaml]
evaluation_interval: 1s
tests:
  # The worst case is a cluster formed with renew=30s,soft=40s,hard=50s, and a renewal that is due when the fault begins, at
  # 17 s here. Backends then get SIGTERM at 27 s, or, if their drone is down, SIGKILL at 37 s. With the default lease they have
  # 20 s more. A drone takes 3 s to notice a silent connection, and has just been scraped when it does.
  - name: Alerts come before backends with a ttl of a minute end.
    interval: 2s # scrape_interval
    input_series:
      - {series: 'holdfast_drone_connected{instance="cut-off"}', values: '1x10 0x20'}
      - {series: 'holdfast_drone_connected{instance="moves"}', values: '1x10 0 1x20'}
      - {series: 'up{job="holdfast-drone", instance="down"}', values: '1x8 0x20'}
      - {series: 'holdfast_is_leader{instance="a"}', values: '1x3 0 0 1x4 0x20'}
    alert_rule_test:
      - {eval_time: 23s, alertname: HoldfastDroneDisconnected}
      - eval_time: 26s
        alertname: HoldfastDroneDisconnected
        exp_alerts:
          - exp_labels: {severity: critical, instance: cut-off}
            exp_annotations: {summary: "Drone cut-off cannot reach any controller, so it cannot renew its keys."}
      - eval_time: 36s
        alertname: HoldfastDroneDown
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast-drone, instance: down}
            exp_annotations: {summary: Drone down is not responding.}
      - {eval_time: 11s, alertname: HoldfastNoLeader}
      - eval_time: 26s
        alertname: HoldfastNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "There is no leader, so no key can be acquired or renewed."}

  # The drone is silent from 10 s on. Its key is overdue at 13 s, and has expired at 16 s.
  - name: The loss of a key with a ttl of 6 s is seen, although its drone is not silent for a minute yet.
    interval: 2s
    input_series:
      - {series: 'holdfast_leases_expiring{instance="a"}', values: '0x6 1 0x10'}
      - {series: 'holdfast_keys_expired_total{instance="a"}', values: '0x7 1x10'}
    alert_rule_test:
      - eval_time: 14s
        alertname: HoldfastLeasesExpiring
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "The keys of 1 backends are overdue for renewal, because their drones are silent."}
      - {eval_time: 30s, alertname: HoldfastLeasesExpiring}
      - eval_time: 30s
        alertname: HoldfastKeysExpired
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "Keys expired without being released, so a drone or a program was lost."}

  - name: The leader is lost, and then all controllers are.
    interval: 15s
    input_series:
      - {series: 'holdfast_is_leader{instance="a"}', values: '1x4 0x8 stale'}
      - {series: 'holdfast_is_leader{instance="b"}', values: '0x4 0x8 stale'}
    alert_rule_test:
      - {eval_time: 1m, alertname: HoldfastNoLeader}
      - &no_leader
        eval_time: 2m
        alertname: HoldfastNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "There is no leader, so no key can be acquired or renewed."}
      - {<<: *no_leader, eval_time: 10m}

  - name: The reason changes while a member can't be reached.
    interval: 15s
    input_series:
      - {series: 'holdfast_member_problem{instance="a", member="3", reason="5 bytes do not fit"}', values: '1x4 stale'}
      - {series: 'holdfast_member_problem{instance="a", member="3", reason="6 bytes do not fit"}', values: '_x4 1x20'}
    alert_rule_test:
      - eval_time: 3m
        alertname: HoldfastMemberProblem
        exp_alerts:
          - exp_labels: {severity: warning, member: "3"}
            exp_annotations: {summary: "A controller cannot communicate with member 3."}

  - name: Counters that begin with 0 show their first events.
    interval: 15s
    input_series:
      - {series: 'holdfast_refusals_total{instance="a", code="Overloaded"}', values: '0x4 7x4'}
      - {series: 'holdfast_refusals_total{instance="a", code="NotFound"}', values: '0x4 7x4'}
    alert_rule_test:
      - {eval_time: 1m, alertname: HoldfastOverloaded}
      - eval_time: 90s
        alertname: HoldfastOverloaded
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: Controllers are refusing requests because a limit has been reached.}

  - name: All drones are silent. Before there are any, that is no problem.
    interval: 15s
    input_series:
      - {series: 'holdfast_drones{instance="a", state="ready"}', values: '0x12 1x4 0x12'}
      - {series: 'holdfast_drones{instance="a", state="silent"}', values: '0x12 0x4 1x12'}
    alert_rule_test:
      - {eval_time: 3m, alertname: HoldfastNoDroneReady}
      - eval_time: 6m
        alertname: HoldfastNoDroneReady
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: No drone is accepting new backends.}

  - name: A kept key that is taken over is no problem. One that keeps crashing is.
    interval: 15s
    input_series:
      - {series: 'holdfast_kept_keys_waiting{instance="a"}', values: '0x8 1 0x8 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1'}
    alert_rule_test:
      - {eval_time: 4m, alertname: HoldfastKeptKeysWaiting}
      - eval_time: 8m
        alertname: HoldfastKeptKeysWaiting
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: Kept keys are not running.}

  - name: A problem that one controller finds fires once it has lasted.
    interval: 15s
    input_series:
      - {series: 'holdfast_health_problem{instance="a", kind="crash_loop"}', values: '0 1 1 0x8 1x12'}
      - {series: 'holdfast_health_problem{instance="b", kind="crash_loop"}', values: '0x24'}
    alert_rule_test:
      - {eval_time: 150s, alertname: HoldfastNotHealthy}
      - eval_time: 6m
        alertname: HoldfastNotHealthy
        exp_alerts:
          - exp_labels: {severity: warning, kind: crash_loop}
            exp_annotations: {summary: The cluster has a problem of the kind crash_loop.}

  - name: Files that are saved after four minutes are no problem. Those that stay unsaved are.
    interval: 1m
    input_series:
      - {series: 'holdfast_files_unsaved{instance="a"}', values: '1x3 0 2x7'}
      - {series: 'holdfast_files_unsaved{instance="b"}', values: '1x3 0 2x7'}
    alert_rule_test:
      - {eval_time: 239s, alertname: HoldfastFilesUnsaved}
      - {eval_time: 9m, alertname: HoldfastFilesUnsaved}
      - eval_time: 10m
        alertname: HoldfastFilesUnsaved
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "The files of 2 keys cannot be saved, so their changes are on one machine at most."}

  - name: A single loss of unsaved changes is seen, also across a gap in the scrapes. Earlier losses are not.
    interval: 1m
    input_series:
      - {series: 'holdfast_files_resumed_total{instance="a"}', values: '3 3 _ 4x5'}
      - {series: 'holdfast_files_resumed_total{instance="b"}', values: '3 3 stale'}
    alert_rule_test:
      - {eval_time: 1m, alertname: HoldfastFilesResumed}
      - &resumed
        eval_time: 3m
        alertname: HoldfastFilesResumed
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "A key has gone on from its last save, because the drone with its unsaved changes was lost."}
      - {<<: *resumed, eval_time: 8m}

  - name: A store that fails for a minute is no problem. A copy that is set aside is one until it is removed.
    interval: 1m
    input_series:
      - {series: 'holdfast_drone_files_store_usable{instance="down"}', values: '1 0x4'}
      - {series: 'holdfast_drone_files_store_usable{instance="brief"}', values: '1 1 0 1 1'}
      - {series: 'holdfast_drone_files_set_aside{instance="back"}', values: '0 2 2 0'}
      - {series: 'holdfast_drone_files_missed_changes_total{instance="missed"}', values: '0 0 1 1'}
    alert_rule_test:
      - {eval_time: 150s, alertname: HoldfastFilesStoreUnusable}
      - eval_time: 4m
        alertname: HoldfastFilesStoreUnusable
        exp_alerts:
          - exp_labels: {severity: warning, instance: down}
            exp_annotations: {summary: Drone down cannot use its store for files.}
      - eval_time: 1m
        alertname: HoldfastFilesSetAside
        exp_alerts:
          - exp_labels: {severity: warning, instance: back}
            exp_annotations: {summary: Drone back has set aside 2 copies of files with unsaved changes.}
      - {eval_time: 3m, alertname: HoldfastFilesSetAside}
      - {eval_time: 1m, alertname: HoldfastFilesChangesMissed}
      - eval_time: 3m
        alertname: HoldfastFilesChangesMissed
        exp_alerts:
          - exp_labels: {severity: warning, instance: missed}
            exp_annotations: {summary: Drone missed has found changes to files that earlier saves had missed.}

  - name: A copy that is away for a reboot is no problem. One that stays away is, and so is a save that no copy has.
    interval: 1m
    input_series:
      - {series: 'holdfast_files_copies{instance="a"}', values: '3 2x3 3 2x7 3'}
      - {series: 'holdfast_files_copies_wanted{instance="a"}', values: '3x14'}
      - {series: 'holdfast_files_copies{instance="b"}', values: '3 2x3 3 2x7 3'}
      - {series: 'holdfast_files_copies_wanted{instance="b"}', values: '3x14'}
      - {series: 'holdfast_files_copy_lost_keys{instance="a"}', values: '0x4 2x9'}
      - {series: 'holdfast_files_copy_lost_keys{instance="b"}', values: '0x14'}
    alert_rule_test:
      - {eval_time: 299s, alertname: HoldfastFilesCopiesMissing}
      - {eval_time: 10m, alertname: HoldfastFilesCopiesMissing}
      - eval_time: 12m
        alertname: HoldfastFilesCopiesMissing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: Only 2 of the controllers have a working copy of every save.}
      - {eval_time: 14m, alertname: HoldfastFilesCopiesMissing}
      - {eval_time: 4m, alertname: HoldfastFilesSavesLost}
      - eval_time: 7m
        alertname: HoldfastFilesSavesLost
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: No controller has all of the last save of 2 keys.}

  - name: A large copy is short of room earlier than a small one.
    interval: 1m
    input_series:
      - {series: 'holdfast_files_copy_bytes{instance="small"}', values: '1000x6'}
      - {series: 'holdfast_files_copy_room_bytes{instance="small"}', values: '536870912x6'}
      - {series: 'holdfast_files_copy_bytes{instance="large"}', values: '100000000000x6'}
      - {series: 'holdfast_files_copy_room_bytes{instance="large"}', values: '4294967296x6'}
      - {series: 'holdfast_files_copy_bytes{instance="fine"}', values: '1000x6'}
      - {series: 'holdfast_files_copy_room_bytes{instance="fine"}', values: '4294967296x6'}
    alert_rule_test:
      - {eval_time: 4m, alertname: HoldfastFilesRoomLow}
      - eval_time: 6m
        alertname: HoldfastFilesRoomLow
        exp_alerts:
          - exp_labels: {severity: warning, instance: small}
            exp_annotations: {summary: "Controller small has room for only 512MiB more of keys' files."}
          - exp_labels: {severity: warning, instance: large}
            exp_annotations: {summary: "Controller large has room for only 4GiB more of keys' files."}

  - name: One failed backup wakes no one.
    interval: 1m
    input_series:
      - {series: 'holdfast_health_problem{kind="backup_failed"}', values: '1x100'}
    alert_rule_test:
      - {eval_time: 70m, alertname: HoldfastBackupFailing}
      - eval_time: 91m
        alertname: HoldfastBackupFailing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "Backups keep failing, or do not run."}

  - name: A controller's certificate is alerted two weeks before it expires.
    interval: 1m
    input_series:
      - {series: 'holdfast_certificate_expiry_timestamp_seconds{instance="a", file="a.pem"}', values: '1209690x3'}
    alert_rule_test:
      - {eval_time: 1m, alertname: HoldfastControllerCertificateExpiring}
      - eval_time: 2m
        alertname: HoldfastControllerCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, file: a.pem}
            exp_annotations: {summary: "The certificate a.pem of controller a expires within two weeks."}

  - name: A failing certificate is alerted with its latest reason.
    interval: 1m
    input_series:
      - {series: 'holdfast_certificate_problem{name="*.a.test", reason="cannot be ordered: timeout"}', values: '1x9 stale'}
      - {series: 'holdfast_certificate_problem{name="*.a.test", reason="cannot be ordered: CAA"}', values: '_x10 1x10'}
    alert_rule_test:
      - {eval_time: 14m, alertname: HoldfastCertificateFailing}
      - eval_time: 16m
        alertname: HoldfastCertificateFailing
        exp_alerts:
          - exp_labels: {severity: warning, name: "*.a.test"}
            exp_annotations: {summary: "The certificate of *.a.test cannot be ordered: CAA"}
