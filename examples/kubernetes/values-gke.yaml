# The chart on Google Kubernetes Engine (Standard), for nodes with accelerators. Add it before values of your own:
#   helm install tierkeep charts/tierkeep --values examples/kubernetes/values-gke.yaml --values own.yaml
# Credentials for buckets: bind the service account of the agents to one of Google Cloud, or give the
# Kubernetes one rights to the bucket (Workload Identity Federation).
# For nodes with Arm CPUs, such as GB200, build the image for arm64 too, and add
#   extraTolerations: [{key: kubernetes.io/arch, value: arm64, effect: NoSchedule}]
disk:
  # The boot disk: checkpoints leave 15 % of it to the node. For local SSDs make the pool with
  # --local-nvme-ssd-block, let a DaemonSet mount them below /mnt/disks, and give that directory.
  hostPath: /var/lib/tierkeep
networkPolicy:
  enabled: true
