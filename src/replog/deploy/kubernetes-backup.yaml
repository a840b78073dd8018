# Copies what is new in the log to an S3 bucket. See docs/operations/containers.md.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: replog-backup
spec:
  schedule: "*/5 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 1800 # a run that hangs would block all later ones
      backoffLimit: 0 # the next run continues where this one stopped
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: replog
              imagePullPolicy: IfNotPresent
              args: [backup, $(BUCKET_URL), --track, offsite]
              envFrom:
                - secretRef: {name: replog-backup} # REPLOG_URL, REPLOG_TOKEN and REPLOG_CA
                - secretRef: {name: replog-bucket} # BUCKET_URL and the AWS_ variables
              volumeMounts:
                - {name: bucket-ca, mountPath: /etc/bucket, readOnly: true}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
          volumes:
            - name: bucket-ca # for AWS_CA_BUNDLE, if the bucket has a private CA
              configMap: {name: replog-bucket-ca, optional: true}
