# MaxText on four GPU nodes under `tierkeep run`, with no installed agent (docs/guides/pretraining.md).
#
# The image has MaxText and the tierkeep wheel, and the service account may write to the bucket. Lines with
# "+" are tierkeep's. /dev/shm needs room for five times the node's part of the state (docs/sizing.md).
#
# A pod's own /dev/shm ends with the pod, and a JobSet recreates all pods. So this one mounts a folder of the
# node's /dev/shm. If hostPath is forbidden, use an emptyDir in memory: a restart then reads the bucket.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: llama
  namespace: team-a
spec:
  failurePolicy: {maxRestarts: 100}
  replicatedJobs:
    - name: workers
      replicas: 1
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
                    - hardware=gpu
                    - run_name=llama
                    - base_output_directory=gs://bucket/maxtext
                    - checkpoint_period=2000
                  env:
                    - {name: JAX_COORDINATOR_IP, value: llama-workers-0-0.llama}
                    - {name: JAX_COORDINATOR_PORT, value: "6002"}
                    - {name: NNODES, value: "4"}
                    - name: NODE_RANK
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
                  resources:
                    limits: {nvidia.com/gpu: 8}
                  volumeMounts:
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - name: shm
                  hostPath: {path: /dev/shm/team-a-llama, type: DirectoryOrCreate} # +
