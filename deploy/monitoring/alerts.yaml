# Each alert has a section of its name in docs/operating/monitoring.md, which a test checks.
groups:
  - name: holdfast-serving
    rules:
      - alert: HoldfastNoLeader
        expr: (max(holdfast_is_leader) or vector(0)) == 0
        # Longer than an election, and before backends with a ttl of a minute or more end.
        for: 4s
        labels: {severity: critical}
        annotations:
          summary: There is no leader, so no key can be acquired or renewed.
      - alert: HoldfastNotHealthy
        expr: max by (kind) (holdfast_health_problem) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The cluster has a problem of the kind {{ $labels.kind }}.
      - alert: HoldfastControllerDown
        expr: up{job="holdfast-controller"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Controller {{ $labels.instance }} is not responding.
      - alert: HoldfastControllerFailed
        expr: holdfast_failed == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Controller {{ $labels.instance }} has failed: {{ $labels.reason }}"
      - alert: HoldfastControllerCertificateExpiring
        expr: holdfast_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate {{ $labels.file }} of controller {{ $labels.instance }} expires within two weeks.
      - alert: HoldfastElectionsOften
        expr: max(changes(holdfast_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: The leader has changed {{ $value }} times within 15 minutes.
      - alert: HoldfastOverloaded
        expr: sum(increase(holdfast_refusals_total{code="Overloaded"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Controllers are refusing requests because a limit has been reached.

  - name: holdfast-members
    rules:
      - alert: HoldfastMemberProblem
        # Without the reason, which can change while the problem remains.
        expr: max by (member) (holdfast_member_problem) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A controller cannot communicate with member {{ $labels.member }}.
      - alert: HoldfastMemberLags
        expr: max by (member) (holdfast_member_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.member }} is {{ $value }} log entries behind.
      - alert: HoldfastStatesDiffer
        expr: max(holdfast_checksum_agreement{state=~"split|undecided"}) == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: The controllers' states differ, and no key can be acquired until an operator decides.
      - alert: HoldfastMemberDiffers
        expr: max(holdfast_checksum_differing_members) > 0
        labels: {severity: critical}
        annotations:
          summary: A controller's state differs from that of the majority.

  - name: holdfast-disks
    rules:
      - alert: HoldfastDiskUnfit
        expr: holdfast_unfit_to_lead == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Controller {{ $labels.instance }} is unfit to be the leader: {{ $labels.reason }}"
      - alert: HoldfastDiskSpaceLow
        expr: holdfast_disk_free_bytes < 10 * holdfast_disk_reserve_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Controller {{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left.
      - alert: HoldfastLogSyncSlow
        expr: histogram_quantile(0.99, rate(holdfast_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of log sync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}.

  - name: holdfast-drones
    rules:
      - alert: HoldfastKeysExpired
        expr: sum(increase(holdfast_keys_expired_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Keys expired without being released, so a drone or a program was lost.
      - alert: HoldfastLeasesExpiring
        expr: max(holdfast_leases_expiring) > 0
        labels: {severity: warning}
        annotations:
          summary: The keys of {{ $value }} backends are overdue for renewal, because their drones are silent.
      - alert: HoldfastRenewalsLate
        expr: sum(increase(holdfast_renewals_late_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Keys are being renewed late, which leaves little time before their backends are terminated.
      - alert: HoldfastDroneSilent
        expr: max by (drone_cluster, drone) (holdfast_drone_heartbeat_age_seconds) > 60
        labels: {severity: warning}
        annotations:
          summary: Drone {{ $labels.drone }} has been silent for a minute.
      - alert: HoldfastDroneDown
        expr: up{job="holdfast-drone"} == 0
        # Longer than a restart, and before the guards kill backends with a ttl of a minute or more.
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: Drone {{ $labels.instance }} is not responding.
      - alert: HoldfastDroneDisconnected
        # Two scrapes, so that a move to another controller does not count, and before backends with a ttl of a minute or more end.
        expr: holdfast_drone_connected == 0
        for: 3s
        labels: {severity: critical}
        annotations:
          summary: Drone {{ $labels.instance }} cannot reach any controller, so it cannot renew its keys.
      - alert: HoldfastNoDroneReady
        expr: max(holdfast_drones{state="ready"}) == 0 and sum(holdfast_drones) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No drone is accepting new backends.
      - alert: HoldfastDroneClockWrong
        expr: sum(increase(holdfast_drone_clock_faults_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: A drone's clock is drifting faster than leases tolerate.
      - alert: HoldfastBackendsFailToStart
        expr: sum by (cause) (increase(holdfast_backend_failed_starts_total[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} backends have failed to start within ten minutes ({{ $labels.cause }})."
      - alert: HoldfastKeptKeysWaiting
        # A key that keeps crashing is held for a moment now and then.
        expr: max(quantile_over_time(0.5, holdfast_kept_keys_waiting[2m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Kept keys are not running.

  - name: holdfast-files
    rules:
      - alert: HoldfastFilesUnsaved
        expr: max(holdfast_files_unsaved) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The files of {{ $value }} keys cannot be saved, so their changes are on one machine at most.
      - alert: HoldfastFilesResumed
        # This counter is in the replicated state, so every controller shows the same.
        expr: max(increase(holdfast_files_resumed_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: A key has gone on from its last save, because the drone with its unsaved changes was lost.
      - alert: HoldfastFilesStoreUnusable
        expr: holdfast_drone_files_store_usable == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Drone {{ $labels.instance }} cannot use its store for files.
      - alert: HoldfastFilesSetAside
        expr: holdfast_drone_files_set_aside > 0
        labels: {severity: warning}
        annotations:
          summary: Drone {{ $labels.instance }} has set aside {{ $value }} copies of files with unsaved changes.
      - alert: HoldfastFilesChangesMissed
        expr: increase(holdfast_drone_files_missed_changes_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Drone {{ $labels.instance }} has found changes to files that earlier saves had missed.
      - alert: HoldfastFilesCopiesMissing
        expr: min(holdfast_files_copies < holdfast_files_copies_wanted)
        # Longer than a reboot.
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value }} of the controllers have a working copy of every save.
      - alert: HoldfastFilesSavesLost
        expr: max(holdfast_files_copy_lost_keys) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No controller has all of the last save of {{ $value }} keys.
      - alert: HoldfastBackupFailing
        expr: max(holdfast_health_problem{kind=~"backup_failed|backup_overdue"}) == 1
        # The next hourly run has not helped either.
        for: 90m
        labels: {severity: critical}
        annotations:
          summary: Backups keep failing, or do not run.
      - alert: HoldfastFilesRoomLow
        # Less than 1 GiB, or than a tenth of what it holds.
        expr: holdfast_files_copy_room_bytes < 2^30 or holdfast_files_copy_room_bytes < holdfast_files_copy_bytes / 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Controller {{ $labels.instance }} has room for only {{ $value | humanize1024 }}B more of keys' files.

  - name: holdfast-proxies
    rules:
      - alert: HoldfastProxyDown
        expr: up{job="holdfast-proxy"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Proxy {{ $labels.instance }} is not responding.
      - alert: HoldfastProxyDisconnected
        expr: holdfast_proxy_connected == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Proxy {{ $labels.instance }} cannot reach any controller.
      - alert: HoldfastProxyFull
        expr: increase(holdfast_proxy_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Proxy {{ $labels.instance }} is refusing connections because it has reached its connection limit.
      - alert: HoldfastCertificateFailing
        # Without the reason, which can change while the problem remains.
        expr: max by (name) (holdfast_certificate_problem) == 1
        # A new DNS record takes a while to be seen.
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The certificate of {{ $labels.name }}
            {{ with printf "holdfast_certificate_problem{name=%q}" $labels.name | query }}{{ first . | label "reason" }}{{ end }}
