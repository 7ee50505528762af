# Objects on which the controllers and the scheduler act. No pod fits a node, so that no kubelet is needed.
apiVersion: v1
kind: List
items:
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: web}
    spec:
      replicas: 1
      selector: {matchLabels: {app: web}}
      template:
        metadata: {labels: {app: web}}
        spec: &pod
          nodeSelector: {example.com/pool: none}
          containers: [{name: main, image: "app:1", ports: [{containerPort: 80}], resources: {limits: {cpu: 10m}}}]
  - apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    metadata: {name: web}
    spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, minReplicas: 2, maxReplicas: 3}
  - apiVersion: v1
    kind: Service
    metadata: {name: web}
    spec: {selector: {app: web}, ports: [{port: 80}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: external}
    spec: {ports: [{port: 80}]}
  - apiVersion: v1
    kind: Endpoints
    metadata: {name: external}
    subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]
  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: web}
    spec: {selector: {matchLabels: {app: web}}, minAvailable: 1}
  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: db}
    spec:
      selector: {matchLabels: {app: db}}
      template: {metadata: {labels: {app: db}}, spec: *pod}
      volumeClaimTemplates:
        - metadata: {name: data}
          spec: &claim {storageClassName: none, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: agent}
    spec:
      selector: {matchLabels: {app: agent}}
      template: {metadata: {labels: {app: agent}}, spec: *pod}
  - apiVersion: batch/v1
    kind: Job
    metadata: {name: once}
    spec: {template: {spec: {<<: *pod, restartPolicy: Never}}}
  - apiVersion: v1
    kind: Pod
    metadata: {name: orphan, labels: {app: adopter}}
    spec: {<<: *pod, volumes: [{name: scratch, ephemeral: {volumeClaimTemplate: {spec: *claim}}}]}
  - apiVersion: v1
    kind: ReplicationController
    metadata: {name: adopter}
    spec: {template: {metadata: {labels: {app: adopter}}, spec: *pod}}
  - apiVersion: v1
    kind: PersistentVolume
    metadata: {name: field-managers}
    spec: {storageClassName: field-managers, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /none}}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: bound}
    spec: {<<: *claim, storageClassName: field-managers}
  - apiVersion: v1
    kind: ResourceQuota
    metadata: {name: quota}
    spec: {hard: {services: 10}}
  - apiVersion: v1
    kind: Secret
    metadata: {name: token, annotations: {kubernetes.io/service-account.name: default}}
    type: kubernetes.io/service-account-token
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRole
    metadata: {name: field-managers}
    aggregationRule: {clusterRoleSelectors: [{matchLabels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}}]}
    rules: []
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: widgets.field-managers.example}
    spec:
      group: field-managers.example
      names: {plural: widgets, kind: Widget}
      scope: Namespaced
      versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
  - apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicy
    metadata: {name: field-managers}
    spec:
      matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]}
      validations: [{expression: "true"}]
