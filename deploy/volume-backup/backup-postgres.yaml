# Backs up all databases and roles of a PostgreSQL server every hour; see docs/guides/volume-backup.md.
apiVersion: batch/v1
kind: CronJob
metadata: {name: backup-postgres}
spec:
  schedule: "10 * * * *"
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
          securityContext: {runAsUser: 999, runAsGroup: 999}
          containers:
          - name: restic
            image: POSTGRES_IMAGE
            envFrom: [{secretRef: {name: restic}}]
            env:
            # Names this backup in the repository. The default, the pod's name, would keep every snapshot forever.
            - {name: RESTIC_HOST, value: postgres}
            - {name: RESTIC_CACHE_DIR, value: /tmp/restic}
            - {name: PGHOST, value: postgres}
            - {name: PGUSER, value: postgres}
            - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
            - {name: PGCONNECT_TIMEOUT, value: "10"}
            command: [tini, -g, --, bash, -euo, pipefail, -c]
            args:
            - |
              # Removes only stale locks, such as that of a pod whose machine died.
              restic unlock
              # Unlike with a pipe, restic saves no snapshot if the command fails.
              restic backup --retry-lock 30m --stdin-filename dump.sql --stdin-from-command -- pg_dumpall
              restic forget --retry-lock 30m --host "$RESTIC_HOST" --prune \
                --keep-within 2d --keep-daily 14 --keep-monthly 6
