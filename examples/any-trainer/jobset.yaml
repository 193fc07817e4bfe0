# A training image that has no tierkeep, on two nodes under `tierkeep run` (docs/guides/folder.md).
#
# The executable comes from the agent's image, as an image volume. Use the image that your chart installs. The
# cluster needs the ImageVolume feature, and the training image needs glibc 2.36 or newer. Otherwise install
# the wheel in the training image, and leave that volume out.
#
# Lines with "+" are tierkeep's. It takes the nodes and their ranks from torchrun's arguments, and the pods
# meet at port 29600. ../kubernetes/jobset-torch.yaml explains the socket, the token and the bucket.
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
              topologySpreadConstraints:
                - maxSkew: 1
                  topologyKey: kubernetes.io/hostname
                  whenUnsatisfiable: DoNotSchedule
                  labelSelector: {matchLabels: {jobset.sigs.k8s.io/jobset-name: gpt}}
              containers:
                - name: trainer
                  image: your-trainer:latest
                  command:
                    - /opt/tierkeep/usr/local/bin/tierkeep # +
                    - run # +
                    - s3://models/team-a/gpt # +
                    - --disk=/runs # +
                    - --folder=/out # +
                    - -- # +
                    - torchrun
                    - --nnodes=2
                    - --nproc-per-node=1
                    - --node-rank=$(JOB_COMPLETION_INDEX)
                    - --master-addr=gpt-workers-0-0.gpt
                    - --master-port=29500
                    - train.py
                    - /out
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
                    - {name: command, mountPath: /opt/tierkeep} # +
                    - {name: out, mountPath: /out}
              volumes:
                - name: out
                  emptyDir: {}
                - name: command # +
                  image: {reference: "tierkeep-agent:0.4.0"} # +
                - name: tierkeep # +
                  hostPath: {path: /run/tierkeep, type: Directory} # +
                - name: identity # +
                  projected: # +
                    sources: # +
                      - serviceAccountToken: {audience: tierkeep, path: token, expirationSeconds: 3600} # +
                - name: shm
                  emptyDir: {medium: Memory, sizeLimit: 1Gi}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: trainer
  namespace: team-a
