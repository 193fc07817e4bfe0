# MaxText on two TPU slices of GKE under `tierkeep run`, with no installed agent (docs/guides/pretraining.md).
# This example has not run on TPUs.
#
# Each slice is one Job of four hosts (v6e, 4x4), in a node pool of its own. GKE sets the variables from which
# JAX finds the other hosts, and tierkeep asks JAX. MaxText's own multi-tier checkpointing stays off, because
# it saves no position in the data.
#
# The image has MaxText and the tierkeep wheel, and the service account may write to the bucket. Lines with
# "+" are tierkeep's. /dev/shm needs room for five times the host's part of the state (docs/sizing.md). It is
# a folder of the node's /dev/shm, because a pod's own ends with the pod, and a JobSet recreates all pods.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: llama
  namespace: team-a
  annotations:
    alpha.jobset.sigs.k8s.io/exclusive-topology: cloud.google.com/gke-nodepool
spec:
  failurePolicy: {maxRestarts: 100}
  replicatedJobs:
    - name: slice
      replicas: 2
      template:
        spec:
          completionMode: Indexed
          completions: 4
          parallelism: 4
          backoffLimit: 0
          template:
            spec:
              restartPolicy: Never
              serviceAccountName: trainer
              terminationGracePeriodSeconds: 300 # +
              nodeSelector:
                cloud.google.com/gke-tpu-accelerator: tpu-v6e-slice
                cloud.google.com/gke-tpu-topology: 4x4
              containers:
                - name: trainer
                  image: your-maxtext:latest
                  command:
                    - tierkeep # +
                    - run # +
                    - gs://bucket/tierkeep/llama # +
                    - -- # +
                    - python3
                    - -m
                    - maxtext.trainers.pre_train.train
                    - llama.yml
                    - run_name=llama
                    - base_output_directory=gs://bucket/maxtext
                    - checkpoint_period=2000
                  resources:
                    limits: {google.com/tpu: 4}
                  volumeMounts:
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - name: shm
                  hostPath: {path: /dev/shm/team-a-llama, type: DirectoryOrCreate} # +
