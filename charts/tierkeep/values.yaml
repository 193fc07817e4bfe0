# README.md describes each value. Helm validates them against values.schema.json.

nameOverride: ""
fullnameOverride: ""

image:
  # There is no published image yet: build it from node-agent/Containerfile and push it where nodes can pull.
  repository: tierkeep-agent
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The RAM budget for checkpoints on each node. The pod's memory request and limit are 640Mi and 0.5 % higher.
# A node with R ranks of S bytes each needs
# R x S x (slots + min(slots, 2) x replicas), which is 4 times its state by default.
# With slots=1, it needs 3 times its state, or twice with disk replicas (docs/sizing.md).
ram:
  bytes: 4Gi
  hostPath: /dev/shm/tierkeep
disk:
  hostPath: /var/lib/tierkeep
socket:
  hostPath: /run/tierkeep

agent:
  uid: 9177
  identity: kubernetes
  tokenAudience: tierkeep
  tokenKeys: https://kubernetes.default.svc/openid/v1/jwks
  buckets: []
  runBytesMax: ""
  runDiskBytesMax: ""
  namespaceBytesMax: ""
  namespaceDiskBytesMax: ""
  trainersMax: 256
  idle: 1h
  drainOnSigterm: 0s
  labels: {}
  listen: "[::]"
  statusPage: local
  log: info

node:
  watch: true
  labels:
    zone: topology.kubernetes.io/zone
  taints: []
  notices: []
  hold: 15m

peers:
  enabled: true
  cluster: tierkeep
  rate: "off"
  connections: 4

clusterKey:
  existingSecret: ""
  key: cluster.key

tls:
  mode: generated
  name: tierkeep
  secretName: ""
  certManager:
    issuerRef: {}
    duration: 2160h
    renewBefore: 720h

prepare:
  # Include the registry, because CRI-O refuses short names.
  image: docker.io/library/busybox:1.37
  takeOver: false

doctor:
  enabled: true
  bucket: ""

devicePlugin:
  enabled: false
  image: ""
  resource: tierkeep.dev/agent
  places: 256
  kubeletDir: /var/lib/kubelet/device-plugins

cpu:
  request: 250m
  limit: ""

accelerators:
  only: false
  labels:
    - nvidia.com/gpu.present
    - feature.node.kubernetes.io/amd-gpu
    - cloud.google.com/gke-accelerator
    - cloud.google.com/gke-tpu-accelerator
    - karpenter.k8s.aws/instance-gpu-name
    - karpenter.k8s.aws/instance-accelerator-name
    - eks.amazonaws.com/instance-gpu-name
    - eks.amazonaws.com/instance-accelerator-name
    - neuron.amazonaws.com/present
    - kubernetes.azure.com/accelerator
nodeSelector:
  # On a Windows node the pod would never start, and a rollout would never end.
  kubernetes.io/os: linux
nodeAffinity: {}
tolerations:
  - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  - {key: amd.com/gpu, operator: Exists, effect: NoSchedule}
  - {key: google.com/tpu, operator: Exists, effect: NoSchedule}
  - {key: aws.amazon.com/neuron, operator: Exists, effect: NoSchedule}
  - {key: habana.ai/gaudi, operator: Exists, effect: NoSchedule}
  - {key: gpu.intel.com/i915, operator: Exists, effect: NoSchedule}
  # The GPU taint from the AKS guides, and the taints of spot nodes.
  - {key: sku, operator: Equal, value: gpu, effect: NoSchedule}
  - {key: kubernetes.azure.com/scalesetpriority, operator: Exists, effect: NoSchedule}
  - {key: cloud.google.com/gke-spot, operator: Exists, effect: NoSchedule}
  # GPU nodes of GKE's queued provisioning.
  - {key: cloud.google.com/gke-queued, operator: Exists, effect: NoSchedule}
extraTolerations: []

updateStrategy:
  maxUnavailable: 10%
# An agent uses this time only if its node is being removed, to copy the last steps elsewhere.
terminationGracePeriodSeconds: 300
priorityClass:
  create: false
  name: ""
  value: 1000000

serviceAccount:
  create: true
  name: ""
  annotations: {}
podAnnotations:
  # The cluster autoscaler would evict the agent together with the trainers.
  cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
podLabels: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

networkPolicy:
  enabled: false
  httpFrom: []
  egress: []

podMonitor:
  enabled: false
  interval: 15s
  labels: {}
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
  runbooks: docs/clusters/monitoring.md
dashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"
  annotations: {}

openshift:
  enabled: false
seLinuxOptions: {}
