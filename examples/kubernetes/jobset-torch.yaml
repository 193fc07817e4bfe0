# A torchrun job over two nodes, one pod each, that loses nothing when it is restarted.
#
# Each rank saves every 50 steps through the agent of its node; checkpoints go to the node's disk, to another
# node's RAM and to the bucket while training goes on. When a pod fails, JobSet starts all of them again:
# those that come back to their nodes find their shards in RAM, those on other nodes have them fetched.
#
# What tierkeep needs of a trainer's pod is marked with "+": the directory of the agent's socket, and a token
# that says who it is. /runs/gpt is, on the node, below /var/lib/tierkeep/<namespace>/<service account>/, and
# nobody else's; in the bucket each namespace has a place of its own, which the chart's agent.buckets allows:
# --set 'agent.buckets={s3://models/{namespace}/}'.
#
# Everything else is as the "restricted" pod security standard wants it. The hostPath is not: it is forbidden
# in "baseline" too, so the namespace has to be labelled pod-security.kubernetes.io/enforce=privileged, and
# whoever may make pods there may mount what they like. Give that to nobody whom you would not give the node.
#
# With GPUs: nvidia.com/gpu among the resources, --nproc-per-node the number of them.
# To restart without compiling again, point TORCHINDUCTOR_CACHE_DIR and TRITON_CACHE_DIR
# to a private volume that outlives the pod.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: gpt
  namespace: team-a
spec:
  failurePolicy: {maxRestarts: 100}
  replicatedJobs:
    - name: workers
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: 2
          parallelism: 2
          backoffLimit: 0
          template:
            spec:
              restartPolicy: Never
              serviceAccountName: trainer
              automountServiceAccountToken: false
              securityContext:
                runAsNonRoot: true
                runAsUser: 1000
                seccompProfile: {type: RuntimeDefault}
              # One pod a node: a copy on "another node" is on another one then.
              topologySpreadConstraints:
                - maxSkew: 1
                  topologyKey: kubernetes.io/hostname
                  whenUnsatisfiable: DoNotSchedule
                  labelSelector: {matchLabels: {jobset.sigs.k8s.io/jobset-name: gpt}}
              containers:
                - name: trainer
                  image: trainer:torch
                  command:
                    - torchrun
                    - --nnodes=2
                    - --nproc-per-node=1
                    - --node-rank=$(JOB_COMPLETION_INDEX)
                    - --master-addr=gpt-workers-0-0.gpt
                    - --master-port=29500
                    - train_torch.py
                  env:
                    - name: NAMESPACE
                      valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                    - {name: DEST, value: s3://models/$(NAMESPACE)/gpt}
                    - {name: DISK, value: /runs}
                  resources:
                    requests: {cpu: "1", memory: 2Gi}
                    limits: {memory: 2Gi}
                  securityContext:
                    allowPrivilegeEscalation: false
                    capabilities: {drop: [ALL]}
                  volumeMounts:
                    - {name: tierkeep, mountPath: /run/tierkeep, readOnly: true} # +
                    - {name: identity, mountPath: /var/run/secrets/tierkeep, readOnly: true} # +
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - name: tierkeep # +
                  hostPath: {path: /run/tierkeep, type: Directory} # +
                - name: identity # +
                  projected: # +
                    sources: # +
                      - serviceAccountToken: {audience: tierkeep, path: token, expirationSeconds: 3600} # +
                # torch's own: DataLoader's workers, NCCL. Slots are the agent's memory, not the pod's.
                - name: shm
                  emptyDir: {medium: Memory, sizeLimit: 1Gi}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: trainer
  namespace: team-a
