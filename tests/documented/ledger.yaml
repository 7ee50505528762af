# Each machine serves the files of its own local volume, which a runbook may lose only with that machine's disk.
apiVersion: v1
kind: Namespace
metadata: {name: billing}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ledger, namespace: billing}
spec:
  replicas: 3
  serviceName: ledger
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: ledger}}
  template:
    metadata: {labels: {app: ledger}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: ledger}}}
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: hactl.test/busybox:1
        command: [/bin/busybox, httpd, -f, -p, "8080", -h, /data]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: ledger, namespace: billing}
spec:
  type: NodePort
  externalTrafficPolicy: Local
  selector: {app: ledger}
  ports: [{port: 80, targetPort: 8080, nodePort: 30081}]
