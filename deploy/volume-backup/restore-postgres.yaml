# Loads a backup into a new PostgreSQL server, and stops at a database that exists; see docs/guides/volume-backup.md.
apiVersion: batch/v1
kind: Job
metadata: {name: restore-postgres}
spec:
  backoffLimit: 0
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
        - {name: RESTIC_HOST, value: postgres}
        - {name: SNAPSHOT, value: latest}
        - {name: RESTIC_CACHE_DIR, value: /tmp/restic}
        - {name: PGHOST, value: postgres}
        - {name: PGUSER, value: postgres}
        - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
        - {name: PGCONNECT_TIMEOUT, value: "10"}
        command: [tini, -g, --, bash, -euo, pipefail, -c]
        args:
        - |
          # Roles may exist already. Those that the server's Secret describes keep their current passwords.
          restic dump --no-lock --host "$RESTIC_HOST" "$SNAPSHOT" dump.sql |
            sed -E '1,/^\\connect/ {
              /^ALTER ROLE ('"$PGUSER"'|replicator) WITH /d
              s/^CREATE ROLE .*;$/DO $do$ BEGIN & EXCEPTION WHEN duplicate_object THEN END $do$;/
            }' |
            psql --no-psqlrc --quiet --set ON_ERROR_STOP=1 --output /dev/null postgres
          vacuumdb --all --analyze-only
