# Unit tests of alerts.yml: promtool test rules alerts.test.yml
# Each check lists all firing alerts. The value 1 shows that an alert fires once, however many members report its cause.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: processes
    interval: 1m
    input_series:
      - {series: 'up{job="sdm",instance="a"}', values: '1 1 0x20'}
      - {series: 'up{job="other",instance="x"}', values: '0x20'}
      - {series: 'sdm_tls_certificate_expiry_timestamp_seconds{instance="b"}', values: '605400x20'}
      - {series: 'sdm_build_info{job="sdm",instance="b"}', values: '1x20'}
      - {series: 'process_open_fds{job="sdm",instance="b"}', values: '900x20'}
      - {series: 'process_max_fds{job="sdm",instance="b"}', values: '1000x20'}
      - {series: 'process_open_fds{job="other",instance="x"}', values: '900x20'}
      - {series: 'process_max_fds{job="other",instance="x"}', values: '1000x20'}
      - {series: 'sdm_grpc_requests_total{instance="b",method="GetDisk",code="INTERNAL"}', values: '0+1x20'}
      - {series: 'sdm_grpc_requests_total{instance="b",method="GetJob",code="NOT_FOUND"}', values: '0+1x20'}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SdmProcessDown"}', value: 1}
          - {labels: '{alertname="SdmFileDescriptorsLow"}', value: 1}
          - {labels: '{alertname="SdmCertificateExpiring"}', value: 1}
          - {labels: '{alertname="SdmInternalErrors"}', value: 1}

  - name: one member is cut off, then the quorum is lost
    interval: 1m
    input_series:
      - {series: 'sdm_raft_has_leader{instance="a"}', values: '1x5 0x5'}
      - {series: 'sdm_raft_is_leader{instance="a"}', values: '1x5 0x5'}
      - {series: 'sdm_raft_peer_reachable{instance="a",peer="b"}', values: '1 0x10'}
      - {series: 'sdm_raft_has_leader{instance="b"}', values: '1 0x10'}
      - {series: 'sdm_raft_is_leader{instance="b"}', values: '0x11'}
      - {series: 'sdm_raft_peer_reachable{instance="b",peer="a"}', values: '1 0x10'}
      - {series: 'sdm_health_check_active{instance="b",check="NO_QUORUM",severity="error"}', values: '_ 1x10'}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="SdmMemberNotReady"}', value: 1}
          - {labels: '{alertname="SdmMemberUnreachable"}', value: 1}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SdmNoLeader"}', value: 1}

  - name: slow members
    interval: 1m
    input_series:
      - {series: 'sdm_raft_peer_lag_entries{instance="a",peer="c"}', values: '0+2000x30'}
      - {series: 'sdm_raft_peer_lag_entries{instance="b",peer="c"}', values: '0+2000x30'}
      - {series: 'sdm_raft_leader_changes_total{instance="a"}', values: '0x5 1 2 3 3x10 4+1x10'}
      - {series: 'sdm_wal_fsync_duration_seconds_bucket{instance="a",le="0.25"}', values: '0+90x30'}
      - {series: 'sdm_wal_fsync_duration_seconds_bucket{instance="a",le="1.0"}', values: '0+100x30'}
      - {series: 'sdm_wal_fsync_duration_seconds_bucket{instance="a",le="+Inf"}', values: '0+100x30'}
      - {series: 'sdm_data_dir_free_bytes{instance="a"}', values: '20x10 5x20'}
      - {series: 'sdm_data_dir_size_bytes{instance="a"}', values: '100x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SdmMemberLagging"}', value: 1}
          - {labels: '{alertname="SdmFrequentLeaderChanges"}', value: 1}
          - {labels: '{alertname="SdmSlowLogSync"}', value: 1}
          - {labels: '{alertname="SdmDataDirLowSpace"}', value: 1}

  - name: members that answer but do not count
    interval: 1m
    input_series:
      - {series: 'sdm_raft_peer_replicating{instance="a",peer="c"}', values: '1 0x10'}
      - {series: 'sdm_raft_peer_reachable{instance="a",peer="c"}', values: '1x11'}
      - {series: 'sdm_raft_peer_replicating{instance="b",peer="c"}', values: '1 0x10'}
      - {series: 'sdm_raft_peer_reachable{instance="b",peer="c"}', values: '1x11'}
      - {series: 'sdm_wal_unfinished_fsync_seconds{instance="c"}', values: '0+60x10'}
      - {series: 'sdm_health_check_active{instance="a",check="MEMBERS_DISCONNECTED",severity="warn"}', values: '_ 1x10'}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="SdmMemberNotReplicating"}', value: 1}
          - {labels: '{alertname="SdmMembersDisconnected"}', value: 1}
          - {labels: '{alertname="SdmLogSyncStalled"}', value: 1}

  - name: a lost worker
    interval: 1m
    input_series:
      - {series: 'sdm_worker_state{instance="a",worker="h1",state="lost"}', values: '1x20'}
      - {series: 'sdm_worker_state{instance="b",worker="h1",state="lost"}', values: '1x20'}
      - {series: 'sdm_worker_state{instance="a",worker="h2",state="live"}', values: '1x20'}
      - {series: 'sdm_domain_state{instance="a",domain="nfs1",domain_id="1",state="unreachable"}', values: '1x20'}
      - {series: 'sdm_health_check_active{instance="a",check="WORKER_LOST",severity="warn"}', values: '1x20'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SdmWorkerLost"}', value: 1}
          - {labels: '{alertname="SdmDomainUnreachable"}', value: 1}
    alert_rule_test:
      - alertname: SdmWorkerLost
        eval_time: 3m
        exp_alerts:
          - exp_labels: {worker: h1, severity: warning}
            exp_annotations:
              summary: Worker h1 is lost.
              hint: Start it with its data directory. If its host is retired, run `sdm worker remove h1`.

  - name: failing attempts
    interval: 1m
    input_series:
      - {series: 'sdm_worker_io_process_failures_total{instance="a"}', values: '0 1x10 2+1x10'}
      - {series: 'sdm_worker_attempts_total{instance="a",result="stalled"}', values: '0x12 1x10'}
      - {series: 'sdm_worker_attempts_total{instance="a",result="done"}', values: '0+5x22'}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SdmWorkerProcessFailures"}', value: 1}
          - {labels: '{alertname="SdmJobStalled"}', value: 1}

  - name: a host with VMs
    interval: 1m
    input_series:
      - {series: 'sdm_health_check_active{instance="a",check="LIBVIRT_UNAVAILABLE",severity="warn"}', values: '_ 1x10'}
      - {series: 'sdm_worker_vms_displaced{instance="b"}', values: '0x5 1x5'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SdmLibvirtUnavailable"}', value: 1}
          - {labels: '{alertname="SdmVmDisplaced"}', value: 1}

  - name: a host has lost a domain, and a volume is damaged
    interval: 1m
    input_series:
      - {series: 'sdm_health_check_active{instance="a",check="DOMAIN_LOST_ON_HOST",severity="warn"}', values: '1x20'}
      - {series: 'sdm_health_check_active{instance="b",check="DOMAIN_LOST_ON_HOST",severity="warn"}', values: '1x20'}
      - {series: 'sdm_health_check_active{instance="a",check="VOLUME_DAMAGED",severity="warn"}', values: '1x20'}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SdmDomainLostOnHost"}', value: 1}
          - {labels: '{alertname="SdmVolumeDamaged"}', value: 1}

  - name: a domain fills up
    interval: 1m
    input_series:
      - {series: 'sdm_domain_free_bytes{instance="a",domain="nfs1"}', values: '300-1x299'}
      - {series: 'sdm_domain_size_bytes{instance="a",domain="nfs1"}', values: '1000x299'}
      - {series: 'sdm_domain_free_bytes{instance="a",domain="nfs2"}', values: '500x299'}
      - {series: 'sdm_domain_size_bytes{instance="a",domain="nfs2"}', values: '1000x299'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="SdmDomainFillingUp"}', value: 1}
      - expr: *firing
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="SdmDomainFillingUp"}', value: 1}
          - {labels: '{alertname="SdmDomainLowSpace"}', value: 1}
      - expr: *firing
        eval_time: 4h30m
        exp_samples:
          - {labels: '{alertname="SdmDomainFillingUp"}', value: 1}
          - {labels: '{alertname="SdmDomainLowSpace"}', value: 1}
          - {labels: '{alertname="SdmDomainFull"}', value: 1}

  - name: a host blocks space
    interval: 1m
    input_series:
      - {series: 'sdm_domain_blocked_bytes{instance="a",domain="san1"}', values: '134217728x30'}
      - {series: 'sdm_domain_blocked_bytes{instance="a",domain="san2"}', values: '134217728x2 0x27'}
      - {series: 'sdm_health_check_active{instance="a",check="SPACE_BLOCKED",severity="warn"}', values: '1x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SdmSpaceBlocked"}', value: 1}

  - name: a replica gets no new point
    interval: 1m
    input_series:
      - {series: 'sdm_replica_age_seconds{instance="a",replica="web"}', values: '7000+60x30'}
      - {series: 'sdm_replica_age_seconds{instance="b",replica="web"}', values: '7000+60x30'}
      - {series: 'sdm_replica_interval_seconds{instance="a",replica="web"}', values: '3600x30'}
      - {series: 'sdm_replica_interval_seconds{instance="b",replica="web"}', values: '3600x30'}
      - {series: 'sdm_replica_age_seconds{instance="a",replica="recent"}', values: '3600+60x30'}
      - {series: 'sdm_replica_interval_seconds{instance="a",replica="recent"}', values: '3600x30'}
      - {series: 'sdm_replica_age_seconds{instance="a",replica="unscheduled"}', values: '900000+60x30'}
      - {series: 'sdm_health_check_active{instance="a",check="REPLICA_OLD",severity="warn"}', values: '1x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SdmReplicaOld"}', value: 1}

  - name: a replica has a damaged file
    interval: 1m
    input_series:
      - {series: 'sdm_replica_damaged_files{instance="a",replica="web"}', values: '0x4 1x10'}
      - {series: 'sdm_replica_damaged_files{instance="a",replica="sound"}', values: '0x15'}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SdmReplicaDamaged"}', value: 1}

  - name: a reserve cannot be refilled
    interval: 1m
    input_series:
      - {series: 'sdm_health_check_active{instance="a",check="RESERVE_LOW",severity="warn"}', values: '1x20 stale'}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SdmReserveLow"}', value: 1}
      - expr: *firing
        eval_time: 25m

  - name: the disk of a member is nearly full
    interval: 1m
    input_series:
      - {series: 'sdm_health_check_active{instance="a",check="MEMBER_LOW_SPACE",severity="warn"}', values: '1x20 stale'}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SdmDataDirNearlyFull"}', value: 1}
      - expr: *firing
        eval_time: 25m

  - name: a VM went down with its host
    interval: 1m
    input_series:
      - {series: 'sdm_health_check_active{instance="a",check="VM_INTERRUPTED",severity="warn"}', values: '1x20 stale'}
      - {series: 'sdm_vms_interrupted{instance="a"}', values: '1x20 0x5'}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SdmVmInterrupted"}', value: 1}
      - expr: *firing
        eval_time: 25m

  - name: work that does not end
    interval: 1m
    input_series:
      - {series: 'sdm_lock_oldest_wait_seconds{instance="a"}', values: '0+60x20'}
      - {series: 'sdm_transaction_oldest_running_seconds{instance="a"}', values: '0+60x20'}
      - {series: 'sdm_garbage_overdue_seconds{instance="a"}', values: '171900+60x20'}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="SdmLockWaitLong"}', value: 1}
          - {labels: '{alertname="SdmTransactionStuck"}', value: 1}
          - {labels: '{alertname="SdmGarbageOverdue"}', value: 1}

  - name: other health checks
    interval: 5m
    input_series:
      - {series: 'sdm_health_check_active{instance="a",check="STATE_DIVERGED",severity="error"}', values: '1x300'}
      - {series: 'sdm_health_check_active{instance="a",check="TXN_FENCING",severity="warn"}', values: '1x300'}
      - {series: 'sdm_health_check_active{instance="a",check="WORKER_DRAINING",severity="warn"}', values: '1x300'}
      - {series: 'sdm_health_check_active{instance="a",check="DOMAIN_OVERCOMMITTED",severity="info"}', values: '1x300'}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SdmHealthError"}', value: 1}
      - expr: *firing
        eval_time: 23h
        exp_samples:
          - {labels: '{alertname="SdmHealthError"}', value: 1}
          - {labels: '{alertname="SdmHealthWarning"}', value: 1}
      - expr: *firing
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="SdmHealthError"}', value: 1}
          - {labels: '{alertname="SdmHealthWarning"}', value: 1}
          - {labels: '{alertname="SdmMaintenanceNotEnded"}', value: 1}
