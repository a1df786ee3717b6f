# Prometheus alert rules for sdm. docs/operate/monitoring.md describes the metrics.
#
# Every member reports the cluster's state, so rules about that state drop the label `instance` and fire once. Put the
# members and workers of one cluster into one scrape job whose name starts with "sdm".
groups:
  - name: sdm-processes
    rules:
      - alert: SdmProcessDown
        expr: up{job=~"sdm.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          hint: Read the scrape error on Prometheus's Targets page, and the log of sdm on that host.
      - alert: SdmFileDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) sdm_build_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          hint: Look for a client that leaks connections, or raise the process's hard limit for open files.
      - alert: SdmCertificateExpiring
        # Lower the limit if the certificates of members and workers are issued for less than a month.
        expr: sdm_tls_certificate_expiry_timestamp_seconds - time() < 7 * 24 * 3600
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          hint: Automatic renewal has not succeeded. The log of sdm on that host says why.
      - alert: SdmInternalErrors
        expr: sum without (code) (rate(sdm_grpc_requests_total{code="INTERNAL"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.method }} keeps failing with internal errors at {{ $labels.instance }}."
          hint: Read the log of sdm on that host, and report the error with it.

  - name: sdm-members
    rules:
      - alert: SdmNoLeader
        expr: max without (instance) (sdm_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader with a quorum, and serves no requests.
          hint: "`sdm status` names the cause, such as members that are down, stalled disks or broken links."
      - alert: SdmMemberNotReady
        expr: sdm_raft_has_leader == 0 and ignoring (instance) max without (instance) (sdm_raft_has_leader) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} runs but serves no requests.
          hint: Its /readyz names the cause. Check its network path to the leader, which `sdm member list` shows.
      - alert: SdmMemberUnreachable
        expr: min without (instance) (sdm_raft_peer_reachable and ignoring (peer) sdm_raft_is_leader == 1) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The leader does not reach member {{ $labels.peer }}.
          hint: >-
            Start the member or fix the network. If it is permanently lost, start a new member and run
            `sdm member replace {{ $labels.peer }} --with NEW`.
      - alert: SdmMemberNotReplicating
        expr: min without (instance) (sdm_raft_peer_replicating and sdm_raft_peer_reachable == 1) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.peer }} answers, but does not store the leader's entries.
          hint: "`sdm status` names the cause. Stop no other member until it is fixed."
      - alert: SdmMembersDisconnected
        expr: max without (instance, severity) (sdm_health_check_active{check="MEMBERS_DISCONNECTED"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A member cannot reach another one, so they may not be able to replace the leader.
          hint: "`sdm status` names both members. Check the firewall and the route between them."
      - alert: SdmLogSyncStalled
        expr: sdm_wal_unfinished_fsync_seconds > 30
        labels: {severity: critical}
        annotations:
          summary: A log sync at {{ $labels.instance }} has not finished for {{ $value | humanizeDuration }}.
          hint: Check the disk and the file system of the data directory, and the kernel's log.
      - alert: SdmMemberLagging
        expr: max without (instance) (sdm_raft_peer_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.peer }} is {{ $value }} entries behind.
          hint: Check its disk, CPU and network. `sdm member list` shows whether it catches up.
      - alert: SdmFrequentLeaderChanges
        # A rolling restart of three members changes the leader three times at most.
        expr: max without (instance) (increase(sdm_raft_leader_changes_total[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: The leader changed more than four times in 15 minutes.
          hint: Look for restarts, slow log syncs, CPU starvation and packet loss on the members' hosts.
      - alert: SdmSlowLogSync
        expr: histogram_quantile(0.99, rate(sdm_wal_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 1 % of the log syncs at {{ $labels.instance }} take over {{ $value | humanizeDuration }}.
          hint: Check the disk of the data directory, and keep guest data and backups off that disk.
      - alert: SdmDataDirLowSpace
        expr: sdm_data_dir_free_bytes / sdm_data_dir_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the data directory's file system is free at {{ $labels.instance }}."
          hint: Free or add space there, but delete no file of the member. A member stops when it cannot write its log.
      - alert: SdmDataDirNearlyFull
        expr: max without (instance, severity) (sdm_health_check_active{check="MEMBER_LOW_SPACE"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The file system of a member is nearly full, and the member stops when it cannot write its log.
          hint: "`sdm status` names the member, and the space that it needs."

  - name: sdm-storage
    rules:
      - alert: SdmWorkerLost
        expr: max without (instance, state) (sdm_worker_state{state="lost"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.worker }} is lost.
          hint: Start it with its data directory. If its host is retired, run `sdm worker remove {{ $labels.worker }}`.
      - alert: SdmWorkerProcessFailures
        expr: increase(sdm_worker_io_process_failures_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: I/O processes keep dying at {{ $labels.instance }}.
          hint: Read the worker's log, and look for the out-of-memory killer in the kernel log.
      - alert: SdmLibvirtUnavailable
        expr: max without (instance, severity) (sdm_health_check_active{check="LIBVIRT_UNAVAILABLE"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: libvirt does not answer the worker of a host.
          hint: "`sdm status` names the host. Guests continue, but operations on their disks wait or fail."
      - alert: SdmDomainLostOnHost
        expr: max without (instance, severity) (sdm_health_check_active{check=~"DOMAIN_LOST_ON_HOST|MOUNT_READ_ONLY"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A host no longer reaches a domain, or cannot write it.
          hint: "`sdm status` names the host, the domain and the cause."
      - alert: SdmVolumeDamaged
        expr: max without (instance, severity) (sdm_health_check_active{check="VOLUME_DAMAGED"})
        labels: {severity: critical}
        annotations:
          summary: A volume of a disk is damaged or missing.
          hint: "`sdm status` names the disk and the remedy."
      - alert: SdmVmDisplaced
        expr: sdm_worker_vms_displaced > 0
        labels: {severity: critical}
        annotations:
          summary: The worker at {{ $labels.instance }} has suspended a VM whose disks have another user or have changed.
          hint: The worker's log names the VM. Do not resume it; end it with `virsh destroy`.
      - alert: SdmVmInterrupted
        # The delay lets a cluster manager restart the VM first.
        expr: max without (instance) (sdm_vms_interrupted) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "VMs that went down with their host and have not started since: {{ $value }}."
          hint: "`sdm status` names them. Start each, or leave it stopped with `sdm vm acknowledge VM`."
      - alert: SdmJobStalled
        expr: increase(sdm_worker_attempts_total{result="stalled"}[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} abandoned an attempt that made no progress for 10 minutes."
          hint: "`sdm job list` shows the jobs that are retried. Check the storage's log and that host's kernel log."
      - alert: SdmDomainUnreachable
        expr: max without (instance, state, domain_id) (sdm_domain_state{state="unreachable"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No worker reaches domain {{ $labels.domain }}.
          hint: "`sdm domain show {{ $labels.domain }}` gives the cause for each worker."
      - alert: SdmDomainLowSpace
        expr: min without (instance) (sdm_domain_free_bytes / sdm_domain_size_bytes) < 0.15
        for: 5m
        labels: {severity: warning}
        annotations: &space
          summary: "{{ $value | humanizePercentage }} of domain {{ $labels.domain }} is free."
          hint: &more_space >-
            Enlarge the file system or add a LUN with `sdm domain extend`, move disks away with
            `sdm disk move DISK --to DOMAIN`, or look for trash with `sdm gc status`.
      - alert: SdmDomainFull
        expr: min without (instance) (sdm_domain_free_bytes / sdm_domain_size_bytes) < 0.05
        for: 1m
        labels: {severity: critical}
        annotations: *space
      - alert: SdmDomainFillingUp
        # The second condition keeps one large import into an empty domain from firing it.
        expr: >-
          max without (instance) (predict_linear(sdm_domain_free_bytes[6h], 24 * 3600)) < 0
          and min without (instance) (sdm_domain_free_bytes / sdm_domain_size_bytes) < 0.4
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: At the rate of the last six hours, domain {{ $labels.domain }} is full within a day.
          hint: *more_space
      - alert: SdmReserveLow
        expr: max without (instance, severity) (sdm_health_check_active{check="RESERVE_LOW"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A block domain is too full to refill a host's reserve, so thin guests will pause.
          hint: "`sdm status` names the domain and the host."
      - alert: SdmReplicaOld
        expr: max without (instance) (sdm_replica_age_seconds > 2 * sdm_replica_interval_seconds)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The newest point of replica {{ $labels.replica }} is {{ $value | humanizeDuration }} old.
          hint: "`sdm replica show {{ $labels.replica }}` has the last error."
      - alert: SdmReplicaDamaged
        expr: max without (instance) (sdm_replica_damaged_files) > 0
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.replica }} has a damaged file, so some of its points cannot be restored.
          hint: "`sdm replica show {{ $labels.replica }}` names the newest sound point, and the ways to repair the others."
      - alert: SdmSpaceBlocked
        expr: max without (instance) (sdm_domain_blocked_bytes) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A host blocks {{ $value | humanize1024 }}B of garbage in domain {{ $labels.domain }}.
          hint: "`sdm domain show {{ $labels.domain }}` names the host, and the command that frees the space."
      - alert: SdmGarbageOverdue
        expr: max without (instance) (sdm_garbage_overdue_seconds) > 48 * 3600
        labels: {severity: warning}
        annotations:
          summary: Garbage has been due for {{ $value | humanizeDuration }}.
          hint: "`sdm gc status` shows what blocks its collection."

  - name: sdm-operations
    rules:
      - alert: SdmLockWaitLong
        expr: max without (instance) (sdm_lock_oldest_wait_seconds) > 15 * 60
        labels: {severity: warning}
        annotations:
          summary: A lock request has waited for {{ $value | humanizeDuration }}.
          hint: "`sdm lock list` shows it, and `sdm explain LOCK` names what blocks it."
      - alert: SdmTransactionStuck
        expr: max without (instance) (sdm_transaction_oldest_running_seconds) > 15 * 60
        labels: {severity: warning}
        annotations:
          summary: A transaction that copies no data has run for {{ $value | humanizeDuration }}.
          hint: "`sdm txn list --open` shows it, and `sdm explain TXN` says who must act."
      # The next three rules cover the checks of `sdm status` that have no rule above.
      - alert: SdmHealthError
        expr: >-
          max without (instance, severity)
          (sdm_health_check_active{severity="error", check!~"NO_QUORUM|DOMAIN_UNREACHABLE"})
        for: 1m
        labels: {severity: critical}
        annotations: &check
          summary: The health check {{ $labels.check }} is active.
          hint: "`sdm status` describes it and prints the command that fixes it."
      - alert: SdmHealthWarning
        expr: >-
          max without (instance, severity) (sdm_health_check_active{severity="warn",
          check!~"MEMBER_(UNREACHABLE|LOW_SPACE)|VM_INTERRUPTED|WORKER_LOST|WORKER_DRAINING|SPACE_BLOCKED|RESERVE_LOW|REPLICA_(OLD|DAMAGED)|DOMAIN_(UNREACHABLE|LOW_SPACE|MAINTENANCE)",
          check!~"LIBVIRT_UNAVAILABLE|DOMAIN_LOST_ON_HOST|MOUNT_READ_ONLY|VOLUME_DAMAGED"})
        for: 15m
        labels: {severity: warning}
        annotations: *check
      - alert: SdmMaintenanceNotEnded
        expr: max without (instance, severity) (sdm_health_check_active{check=~"WORKER_DRAINING|DOMAIN_MAINTENANCE"})
        for: 24h
        labels: {severity: warning}
        annotations: *check
