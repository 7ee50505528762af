# PostgreSQL on three nodes, with automatic failover by Patroni; see docs/guides/database.md.
# It needs the Secret `postgres`, and the image of the Dockerfile beside this file in the place of POSTGRES_IMAGE.
apiVersion: v1
kind: ConfigMap
metadata: {name: patroni}
data:
  patroni.yaml: |
    scope: postgres
    kubernetes:
      labels: {app: postgres}
      # The leader lock and the address of the Service `postgres` are one object, so they change together.
      use_endpoints: true
      ports: [{name: postgresql, port: 5432}]
    restapi:
      listen: 0.0.0.0:8008
    # Read only when the database is created. Later, use `patronictl edit-config`.
    bootstrap:
      initdb: [data-checksums, {encoding: UTF8}, {locale: C.UTF-8}]
      dcs:
        # A commit waits for one replica, and only that replica can become the primary.
        synchronous_mode: true
        synchronous_mode_strict: true
        # Without the Kubernetes API, the primary continues as long as it reaches all replicas.
        failsafe_mode: true
        postgresql:
          use_pg_rewind: true
          parameters:
            # A replica that is down must not fill the primary's disk.
            max_slot_wal_keep_size: 4GB
    postgresql:
      listen: 0.0.0.0:5432
      bin_dir: /usr/lib/postgresql/17/bin
      data_dir: /var/lib/postgresql/data
      pgpass: /tmp/pgpass
      basebackup: {checkpoint: fast}
      pg_hba:
      - local all all peer
      - host all all all scram-sha-256
      - host replication replicator all scram-sha-256
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: patroni}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: patroni}
rules:
- {apiGroups: [""], resources: [endpoints], verbs: [get, list, watch, create, patch, update]}
- {apiGroups: [""], resources: [pods], verbs: [get, list, watch, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: patroni}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: patroni}
subjects: [{kind: ServiceAccount, name: patroni}]
---
# The primary. The Service has no selector, because Patroni writes its Endpoints.
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  ports: [{name: postgresql, port: 5432}]
---
apiVersion: v1
kind: Service
metadata: {name: postgres-replicas}
spec:
  selector: {app: postgres, role: replica}
  ports: [{name: postgresql, port: 5432}]
---
# Keeps the Endpoints that hold Patroni's configuration from being deleted as a leftover.
apiVersion: v1
kind: Service
metadata: {name: postgres-config}
spec: {clusterIP: None}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: postgres}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: postgres}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  replicas: 3
  serviceName: postgres-config
  # A pod whose node is down must not keep the others from being created.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: postgres}}
  template:
    metadata:
      labels: {app: postgres, cluster-name: postgres}
    spec:
      serviceAccountName: patroni
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: postgres}}}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: postgres
        image: POSTGRES_IMAGE
        command: [tini, --, patroni, /etc/patroni/patroni.yaml]
        env:
        - {name: PATRONICTL_CONFIG_FILE, value: /etc/patroni/patroni.yaml}
        - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: PATRONI_KUBERNETES_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
        - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
        - {name: PATRONI_SUPERUSER_USERNAME, value: postgres}
        - {name: PATRONI_SUPERUSER_PASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
        - {name: PATRONI_REPLICATION_USERNAME, value: replicator}
        - {name: PATRONI_REPLICATION_PASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: replication-password}}}
        - {name: PATRONI_RESTAPI_USERNAME, value: patroni}
        - {name: PATRONI_RESTAPI_PASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: patroni-password}}}
        ports:
        - {name: postgresql, containerPort: 5432}
        - {name: patroni, containerPort: 8008}
        readinessProbe:
          httpGet: {path: /readiness, port: patroni}
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          requests: {cpu: 100m, memory: 256Mi}
        securityContext:
          allowPrivilegeEscalation: false
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql}
        - {name: config, mountPath: /etc/patroni}
        - {name: socket, mountPath: /run/postgresql}
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - {name: config, configMap: {name: patroni}}
      - {name: socket, emptyDir: {}}
      - {name: shm, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 10Gi}}
