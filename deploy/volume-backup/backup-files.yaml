# Backs up the files of a claim every hour; see docs/guides/volume-backup.md.
apiVersion: batch/v1
kind: CronJob
metadata: {name: backup-uploads}
spec:
  schedule: "40 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      # A backup that hangs must not block all later ones.
      activeDeadlineSeconds: 10800
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          # Root, to read the files of every user.
          securityContext: {runAsUser: 0}
          containers:
          - name: restic
            image: POSTGRES_IMAGE
            envFrom: [{secretRef: {name: restic}}]
            env:
            # Names this backup in the repository. The default, the pod's name, would keep every snapshot forever.
            - {name: RESTIC_HOST, value: uploads}
            - {name: RESTIC_CACHE_DIR, value: /tmp/restic}
            command: [tini, -g, --, bash, -euo, pipefail, -c]
            args:
            - |
              # Removes only stale locks, such as that of a pod whose machine died.
              restic unlock
              restic backup --retry-lock 30m /data
              restic forget --retry-lock 30m --host "$RESTIC_HOST" --prune \
                --keep-within 2d --keep-daily 14 --keep-monthly 6
            volumeMounts: [{name: data, mountPath: /data, readOnly: true}]
          volumes:
          - {name: data, persistentVolumeClaim: {claimName: uploads}}
