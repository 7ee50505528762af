# The identity of Prometheus, with only the permissions that prometheus.yaml needs.
apiVersion: v1
kind: Namespace
metadata: {name: hactl-monitoring}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus, namespace: hactl-monitoring}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: hactl-monitoring}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
  - {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
  - {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: hactl-monitoring}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: hactl-monitoring}
subjects: [{kind: ServiceAccount, name: prometheus, namespace: hactl-monitoring}]
---
# To discover the endpoints of the Service `kubernetes`, Prometheus lists these three resources of its namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: hactl-monitoring, namespace: default}
rules:
  - {apiGroups: [""], resources: [endpoints, services, pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: hactl-monitoring, namespace: default}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: hactl-monitoring}
subjects: [{kind: ServiceAccount, name: prometheus, namespace: hactl-monitoring}]
