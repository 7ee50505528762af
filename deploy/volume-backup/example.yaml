# What docs/guides/volume-backup.md backs up: one PostgreSQL server, and an application with files.
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  selector: {app: postgres}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  serviceName: postgres
  selector: {matchLabels: {app: postgres}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999, fsGroupChangePolicy: OnRootMismatch}
      containers:
      - name: postgres
        image: POSTGRES_IMAGE
        command:
        - bash
        - -ec
        - |
          PATH=/usr/lib/postgresql/17/bin:$PATH
          if [ ! -e "$PGDATA/PG_VERSION" ]; then
            initdb --locale=C.UTF-8 --auth-local=peer --auth-host=scram-sha-256 --pwfile=<(echo "$PGPASSWORD")
            echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
          fi
          exec postgres -c listen_addresses='*'
        env:
        - {name: PGDATA, value: /var/lib/postgresql/data}
        - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
        readinessProbe: {exec: {command: [pg_isready]}, periodSeconds: 5, timeoutSeconds: 5}
        volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql}
        - {name: socket, mountPath: /run/postgresql}
      volumes:
      - {name: socket, emptyDir: {}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 10Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: uploads}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      securityContext: {runAsUser: 1000, runAsGroup: 1000}
      containers:
      - name: shop
        image: POSTGRES_IMAGE
        command: [tini, --, sleep, infinity]
        volumeMounts: [{name: uploads, mountPath: /uploads}]
      volumes:
      - {name: uploads, persistentVolumeClaim: {claimName: uploads}}
