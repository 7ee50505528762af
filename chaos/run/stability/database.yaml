# The workload `database`: PostgreSQL on a default claim, its clients on every node, and a Deployment behind the Ingress.
apiVersion: v1
kind: Service
metadata: {name: pg}
spec: {selector: {app: pg}, ports: [{port: 5432}]}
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
          exec postgres -h '*' -k /tmp -c max_connections=500
        readinessProbe: {exec: {command: [pg_isready, -h, 127.0.0.1, -t, "10"]}, periodSeconds: 5, timeoutSeconds: 10}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 1
      # A query that is lost or rejected is not repeated.
      dnsConfig: {options: [{name: attempts, value: "1"}]}
      containers:
      - name: client
        # For its C and C++ libraries.
        image: hactl.local/postgres:17
        command: [/chaos, probe, --log, /log/attempts.jsonl]
        env: [{name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        volumeMounts: [{name: program, mountPath: /chaos, readOnly: true}, {name: log, mountPath: /log}]
      volumes:
      - {name: program, hostPath: {path: /usr/local/bin/chaos, type: File}}
      - {name: log, hostPath: {path: /var/log/chaos, type: DirectoryOrCreate}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      # One on each node, and two on one node once another is tainted.
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
        nodeTaintsPolicy: Honor
        labelSelector: {matchLabels: {app: web}}
      containers:
      - name: web
        image: hactl.local/sample:1
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules:
  - host: web.example
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
