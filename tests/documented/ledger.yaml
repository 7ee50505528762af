# Serves the files of a local volume on m1, which no runbook may lose.
apiVersion: v1
kind: Namespace
metadata: {name: billing}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ledger, namespace: billing}
spec:
  serviceName: ledger
  selector: {matchLabels: {app: ledger}}
  template:
    metadata: {labels: {app: ledger}}
    spec:
      nodeSelector: {kubernetes.io/hostname: m1}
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
spec: {type: NodePort, selector: {app: ledger}, ports: [{port: 80, targetPort: 8080, nodePort: 30081}]}
