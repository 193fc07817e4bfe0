# The chart on Amazon EKS, for nodes with accelerators. Add it before values of your own:
#   helm install tierkeep charts/tierkeep --values examples/kubernetes/values-eks.yaml --values own.yaml
# Credentials for buckets: a Pod Identity association of the service account, or for IRSA
#   serviceAccount: {annotations: {eks.amazonaws.com/role-arn: arn:aws:iam::ACCOUNT:role/ROLE}}
# Managed node groups have no label for GPUs: with `accelerators.only`, add one of your own to `accelerators.labels`.
disk:
  # Where the nodes' instance store is: `instance.localStorage.strategy: RAID0` for nodeadm, or
  # `instanceStorePolicy: RAID0` for Karpenter. The kubelet's files lie there too, so
  # checkpoints leave 15 % of it to the node.
  hostPath: /mnt/k8s-disks/0/tierkeep
networkPolicy:
  enabled: true
