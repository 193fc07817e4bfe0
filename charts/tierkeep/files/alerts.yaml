# Read by templates/alerts.yaml, which puts the release's names in; Prometheus' own braces stay as they are.
- name: tierkeep
  rules:
    - alert: TierkeepAgentDown
      expr: up{namespace="@NAMESPACE@", pod=~"@PODS@"} == 0
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: No agent answers on {{ $labels.node }}
        description: Trainers there go on and keep their slots; saves begin to fail after 30 seconds.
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
        summary: "{{ $labels.run }}: the newest step in {{ $labels.tier }} stands still while training goes on"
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
        description: Training goes on. The trainer's log, and its ckpt.last_error, say why.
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
      expr: max by (namespace) (tierkeep_nodes_lost) > 0
      for: 15m
      labels: {severity: info}
      annotations:
        summary: "Agents that were there and are not any more: {{ $value }}"
        description: Their ranks' copies were made again elsewhere. Expected after nodes were taken away.
        runbook_url: "@RUNBOOKS@#nodes-lost"
