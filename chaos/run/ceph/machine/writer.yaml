# Only the StorageClass opts in to the failover. The StatefulSet has nothing that is specific to hactl.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: rbd.example.com}
spec: {attachRequired: true}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ceph
  annotations: {hactl.io/at-most-once: "true"}
provisioner: rbd.example.com
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: data}
spec:
  storageClassName: ceph
  accessModes: [ReadWriteOnce]
  capacity: {storage: 32Mi}
  csi: {driver: rbd.example.com, volumeHandle: data}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: writer}
spec:
  selector:
    matchLabels: {app: writer}
  template:
    metadata:
      labels: {app: writer}
    spec:
      containers:
        - name: writer
          image: hactl.local/writer:1
          command: [/usr/bin/python3, /opt/ceph/writer.py]
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: journal, mountPath: /var/log/volume}
            - {name: python, mountPath: /usr, readOnly: true}
            - {name: scripts, mountPath: /opt/ceph, readOnly: true}
      volumes:
        - {name: journal, hostPath: {path: /var/log/volume}}
        - {name: python, hostPath: {path: /usr}}
        - {name: scripts, hostPath: {path: /opt/ceph}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        storageClassName: ceph
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 32Mi}
