# PostgreSQL on a default claim. As under CloudNativePG, SIGTERM begins a smart shutdown, in which open sessions go on committing,
# and a fast shutdown follows. The test writes the seconds between the two into /data/smart-seconds.
apiVersion: v1
kind: Service
metadata: {name: pg}
spec: {type: NodePort, selector: {app: pg}, ports: [{port: 5432, nodePort: 30432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: pg}
spec:
  serviceName: pg
  selector: {matchLabels: {app: pg}}
  template:
    metadata: {labels: {app: pg}}
    spec:
      terminationGracePeriodSeconds: 90
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999}
      nodeSelector: {kubernetes.io/hostname: m2}
      containers:
      - name: pg
        image: hactl.local/postgres:17
        env: [{name: PGDATA, value: /data/pg}]
        command:
        - sh
        - -ec
        - |
          if [ ! -e $PGDATA/PG_VERSION ]; then
            initdb --no-sync --auth trust
            echo host all all all trust >>$PGDATA/pg_hba.conf
          fi
          chmod 0700 $PGDATA
          postgres -h '*' -k /tmp 2>>/data/log &
          server=$!
          trap 'trap "" TERM; kill -TERM $server; sleep $(cat /data/smart-seconds); kill -INT $server; wait $server; exit 0' TERM
          wait $server
        readinessProbe: {exec: {command: [pg_isready, -h, 127.0.0.1, -t, "10"]}, periodSeconds: 2, timeoutSeconds: 10}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
