# A JAX job of four processes, that goes on from the nodes' disks and RAM: no bucket, no shared file system.
#
# The first process is the coordinator that jax.distributed speaks with; JobSet gives it a name. Each process
# holds its part of the state, and saves it every 50 steps behind its training (capture="overlap": arrays do
# not change, so nothing waits for the copy).
#
# Without a bucket a step is safe on its node's disk, and, with the chart's peers.enabled, in another node's
# RAM: as many nodes may be lost at once as there are copies. For "the whole cluster may be lost" give a DEST
# in a bucket, as jobset-torch.yaml does.
#
# The pods are "restricted" but for the hostPath of the agent's socket, which makes the namespace
# "privileged": jobset-torch.yaml says what that means. The lines that tierkeep needs are marked with "+".
#
# With TPUs or GPUs: google.com/tpu or nvidia.com/gpu among the resources, and a jax for them in the image.
# To restart without compiling again, point JAX_COMPILATION_CACHE_DIR
# to a private volume that outlives the pod.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: gpt-jax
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
              serviceAccountName: trainer # made in jobset-torch.yaml
              automountServiceAccountToken: false
              securityContext:
                runAsNonRoot: true
                runAsUser: 1000
                seccompProfile: {type: RuntimeDefault}
              containers:
                - name: trainer
                  image: trainer:jax
                  command: [python, train_jax.py]
                  env:
                    - {name: DEST, value: /runs/gpt-jax}
                    - {name: WORLD_SIZE, value: "4"}
                    - {name: COORDINATOR, value: "gpt-jax-workers-0-0.gpt-jax:29500"}
                  resources:
                    requests: {cpu: "1", memory: 2Gi}
                    limits: {memory: 2Gi}
                  securityContext:
                    allowPrivilegeEscalation: false
                    capabilities: {drop: [ALL]}
                  volumeMounts:
                    - {name: tierkeep, mountPath: /run/tierkeep, readOnly: true} # +
                    - {name: identity, mountPath: /var/run/secrets/tierkeep, readOnly: true} # +
              volumes:
                - name: tierkeep # +
                  hostPath: {path: /run/tierkeep, type: Directory} # +
                - name: identity # +
                  projected: # +
                    sources: # +
                      - serviceAccountToken: {audience: tierkeep, path: token, expirationSeconds: 3600} # +
