apiVersion: v2
name: tierkeep
description: One agent a node that keeps training state in RAM, on disk, on other nodes and in buckets
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.30.0-0"
keywords: [checkpoint, training, pytorch, jax, fault-tolerance]
