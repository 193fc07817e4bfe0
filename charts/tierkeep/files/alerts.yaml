# Read by templates/alerts.yaml, which puts the release's names in; Prometheus' own braces stay as they are.
- name: tierkeep
  rules:
    - alert: TierkeepRunCritical
      expr: max by (namespace, run, kind) (tierkeep_run_problem) == 2
      for: 5m
      labels: {severity: critical}
      annotations:
        summary: "{{ $labels.run }} is losing steps, or is one reboot from lost ({{ $labels.kind }})"
        description: Do not reboot or wipe nodes yet. `tierkeep status --cluster` on any node shows the cause and what to do.
        runbook_url: "@RUNBOOKS@#run-critical"
    - alert: TierkeepRunAtRisk
      # Failing disks and buckets have their own alerts.
      expr: max by (namespace, run, kind) (tierkeep_run_problem{kind!~"disk_fails|bucket_fails"}) == 1
      for: 30m
      labels: {severity: warning}
      annotations:
        summary: One more fault would cost {{ $labels.run }} steps ({{ $labels.kind }})
        description: "`tierkeep status --cluster` on any node shows which step survives which loss, and what to do."
        runbook_url: "@RUNBOOKS@#run-at-risk"
    - alert: TierkeepCheckpointOld
      # `for` gives a job that resumed from an old step time for its first save.
      expr: |-
        min by (namespace, run) (tierkeep_run_surviving_age_seconds{loss="process"}) > 3 * 3600
          and max by (namespace, run) (tierkeep_run_up) == 1
      for: 1h
      labels: {severity: warning}
      annotations:
        summary: The newest checkpoint of {{ $labels.run }} is {{ $value | humanizeDuration }} old
        description: Its trainers are alive. The job hangs, or it saves rarely.
        runbook_url: "@RUNBOOKS@#checkpoint-old"
    - alert: TierkeepHealthUnknown
      expr: tierkeep_health_up == 0
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: The agent on {{ $labels.node }} cannot check its runs
        description: Alerts about these runs may be missing. A disk or mount of that node probably hangs.
        runbook_url: "@RUNBOOKS@#health-unknown"
    - alert: TierkeepCertificateExpires
      expr: min by (namespace) (tierkeep_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: An agent's certificate expires in {{ $value | humanizeDuration }}
        description: After that, replicas fail. `tierkeep status --cluster` names the nodes.
        runbook_url: "@RUNBOOKS@#certificate-expires"
    - alert: TierkeepAgentDown
      expr: up{namespace="@NAMESPACE@", pod=~"@PODS@"} == 0
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: No agent answers on {{ $labels.node }}
        description: Training there continues, but saves begin to fail after 30 seconds.
        runbook_url: "@RUNBOOKS@#agent-down"
    - alert: TierkeepAgentMissing
      # By kube-state-metrics: an agent that was never started has no metrics of its own.
      # A cluster that wants none has no accelerators at the moment, or none that the agent may go to.
      expr: |-
        kube_daemonset_status_number_ready{namespace="@NAMESPACE@", daemonset="@NAME@"}
          < kube_daemonset_status_desired_number_scheduled{namespace="@NAMESPACE@", daemonset="@NAME@"}
        or (kube_daemonset_status_desired_number_scheduled{namespace="@NAMESPACE@", daemonset="@NAME@"} == 0
          and on () count(kube_node_status_allocatable{resource=~"nvidia_com_gpu|amd_com_gpu|google_com_tpu|aws_amazon_com_neuron"} > 0))
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: "{{ $labels.daemonset }}: {{ $value }} agents are ready, and fewer than there should be"
        description: >-
          Trainers on a node without an agent wait for its socket, or keep their steps in their own memory.
          `kubectl --namespace @NAMESPACE@ describe daemonset @NAME@` shows whether nodes fit its selectors and tolerations.
          If a pod does not start, as under SELinux, `kubectl --namespace @NAMESPACE@ logs POD --container prepare` says what to set.
        runbook_url: "@RUNBOOKS@#agent-missing"
    - alert: TierkeepCopiesMissing
      expr: tierkeep_copies_there < tierkeep_copies_wanted
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: Rank {{ $labels.rank }} of {{ $labels.run }} has fewer copies on other nodes than wanted
        description: Were its node lost now, the newest steps would be lost with it.
        runbook_url: "@RUNBOOKS@#copies-missing"
    - alert: TierkeepDiskTrouble
      expr: tierkeep_disk_trouble == 1
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: Rank {{ $labels.rank }} of {{ $labels.run }} does not get to disk
        description: "`tierkeep status` on {{ $labels.node }} says what keeps it from there."
        runbook_url: "@RUNBOOKS@#disk-trouble"
    - alert: TierkeepBucketTrouble
      expr: max by (namespace, run) (tierkeep_object_trouble) == 1
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: The bucket of {{ $labels.run }} does not take what is sent
        description: "`tierkeep status` on a node with ranks of it says why; the newest step follows once it does."
        runbook_url: "@RUNBOOKS@#bucket-trouble"
    - alert: TierkeepTierStands
      expr: |-
        max by (namespace, run, tier) (
          changes(tierkeep_step{tier=~"disk|peer"}[30m]) == 0
            and ignoring (tier) changes(tierkeep_step{tier="ram"}[30m]) > 1
        )
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: "{{ $labels.run }}: training continues, but no new step reaches {{ $labels.tier }}"
        description: What is lost with RAM grows with every step.
        runbook_url: "@RUNBOOKS@#tier-stands"
    - alert: TierkeepSavesFail
      # Also what a rank's first sample has: `increase` does not see that.
      expr: |-
        increase(tierkeep_saves_failed_total[15m]) > 0
          or (tierkeep_saves_failed_total > 0 unless tierkeep_saves_failed_total offset 15m)
      labels: {severity: warning}
      annotations:
        summary: Saves of rank {{ $labels.rank }} of {{ $labels.run }} fail
        description: Training continues. `tierkeep status` on {{ $labels.node }} shows the reason.
        runbook_url: "@RUNBOOKS@#saves-fail"
    - alert: TierkeepRamFull
      expr: tierkeep_ram_bytes / tierkeep_ram_limit_bytes > 0.95
      for: 15m
      labels: {severity: info}
      annotations:
        summary: The RAM tier of {{ $labels.node }} is full to {{ $value | humanizePercentage }}
        description: The next run, and copies for other nodes, are refused there.
        runbook_url: "@RUNBOOKS@#ram-full"
    - alert: TierkeepDamageFound
      # Damage is found by restores, most of which are over before their rank's first sample.
      expr: |-
        increase(tierkeep_checksum_failures_total[1h]) > 0
          or (tierkeep_checksum_failures_total > 0 unless tierkeep_checksum_failures_total offset 1h)
      labels: {severity: warning}
      annotations:
        summary: Damaged bytes on {{ $labels.node }}, of {{ $labels.run }}
        description: Another copy was taken. Where it repeats, the node's memory or disk is failing.
        runbook_url: "@RUNBOOKS@#damage-found"
    - alert: TierkeepNodesLost
      expr: max by (namespace, lost_node) (tierkeep_node_lost) > 0
      for: 15m
      labels: {severity: info}
      annotations:
        summary: The agent of {{ $labels.lost_node }} is lost
        description: This is expected after a node was removed. `tierkeep status --cluster` shows whether a run still needs it.
        runbook_url: "@RUNBOOKS@#nodes-lost"
