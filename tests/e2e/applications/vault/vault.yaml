# One Vault server with the permissions of its Helm chart, and the Service that selects the active server by its label.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ServiceAccount
    metadata: {name: vault}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: {name: vault}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:auth-delegator"}
    subjects: [{kind: ServiceAccount, namespace: default, name: vault}]
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: Role
    metadata: {name: vault}
    rules: [{apiGroups: [""], resources: [pods], verbs: [get, watch, list, update, patch]}]
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    metadata: {name: vault}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: vault}
    subjects: [{kind: ServiceAccount, name: vault}]
  - apiVersion: v1
    kind: Service
    metadata: {name: vault-active}
    spec: {selector: {app: vault, vault-active: "true"}, ports: [{port: 8200}]}
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: vault}
    data:
      server.hcl: |
        api_addr      = "http://127.0.0.1:8200"
        cluster_addr  = "https://127.0.0.1:8201"
        disable_mlock = true
        listener "tcp" {
          address     = "0.0.0.0:8200"
          tls_disable = true
        }
        storage "raft" { path = "/data" }
        service_registration "kubernetes" {}
      reader.hcl: |
        path "secret/*" { capabilities = ["read"] }
  - apiVersion: v1
    kind: Pod
    metadata: {name: vault, labels: {app: vault}}
    spec:
      serviceAccountName: vault
      containers:
        - name: main
          image: hactl.test/vault:1
          command: [vault, server, -config=/config/server.hcl]
          env:
            - {name: VAULT_ADDR, value: "http://127.0.0.1:8200"}
            - {name: VAULT_K8S_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: VAULT_K8S_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          readinessProbe: {tcpSocket: {port: 8200}, periodSeconds: 1}
          volumeMounts: [{name: config, mountPath: /config}, {name: data, mountPath: /data}]
      volumes: [{name: config, configMap: {name: vault}}, {name: data, emptyDir: {}}]
