# Restores files, with their owners and modes, into an empty claim; see docs/guides/volume-backup.md.
apiVersion: batch/v1
kind: Job
metadata: {name: restore-uploads}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      # Root, to restore the files of every user.
      securityContext: {runAsUser: 0}
      containers:
      - name: restic
        image: POSTGRES_IMAGE
        envFrom: [{secretRef: {name: restic}}]
        env:
        - {name: RESTIC_HOST, value: uploads}
        - {name: SNAPSHOT, value: latest}
        - {name: RESTIC_CACHE_DIR, value: /tmp/restic}
        command: [tini, -g, --, bash, -euo, pipefail, -c]
        args:
        - |
          if [ -n "$(ls -A --ignore=lost+found /data)" ]; then
            echo "the claim is not empty" >&2
            exit 1
          fi
          restic restore --no-lock --host "$RESTIC_HOST" "$SNAPSHOT" --target / --verify
        volumeMounts: [{name: data, mountPath: /data}]
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: uploads}}
