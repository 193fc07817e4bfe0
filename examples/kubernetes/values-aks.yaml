# The chart on Azure Kubernetes Service, for nodes with accelerators. Add it before values of your own:
#   helm install tierkeep charts/tierkeep --values examples/kubernetes/values-aks.yaml --values own.yaml
# Credentials for buckets: workload identity, which takes this label and annotation.
podLabels:
  azure.workload.identity/use: "true"
# serviceAccount: {annotations: {azure.workload.identity/client-id: CLIENT-ID}}
# On spot pools, let the agents read Azure's notice, which comes 30 seconds before the end:
# node: {notices: [azure]}
disk:
  # The OS disk: checkpoints leave 15 % of it to the node. AKS neither formats nor mounts the NVMe drives of GPU sizes:
  # let a DaemonSet do so, and give that directory.
  hostPath: /var/lib/tierkeep
networkPolicy:
  enabled: true
