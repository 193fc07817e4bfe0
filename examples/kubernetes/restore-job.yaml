# After a disaster: the cluster is gone, the bucket is there. A Job that copies the newest complete checkpoint
# out of the bucket, every byte checked, to a volume of the new cluster.
#
# A training job needs nothing of this: started anywhere with the same DEST in the bucket it goes on from
# there, on any number of ranks. This is for everything else: to look at the state, to evaluate or export it,
# to move it to another bucket (--to s3://other/gpt), or to have it here before the old bucket is gone.
#
# `tierkeep ls s3://models/team-a/gpt` lists what there is, `--step N` takes another step than the one that a
# resume would take. Exit codes: 3, there is no such run or step; 4, damage was found. The pod is not started
# again then: it would find the same.
#
# It speaks to no agent, so the pod is "restricted" in full. The credentials come from the Secret
# bucket-credentials (AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, ...), or, without it, from the
# service account's workload identity.
apiVersion: batch/v1
kind: Job
metadata:
  name: restore-gpt
  namespace: team-a
spec:
  backoffLimit: 6
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: restore, operator: In, values: [2, 3, 4]}
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: restore
          image: tierkeep-agent:0.4.0
          command: [tierkeep, restore, "s3://models/team-a/gpt", --to, /out/gpt]
          envFrom:
            - secretRef: {name: bucket-credentials, optional: true}
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: out, mountPath: /out}
      volumes:
        - name: out
          persistentVolumeClaim: {claimName: restored}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: restored
  namespace: team-a
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 100Gi}
