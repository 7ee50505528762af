# The built-in resources of the case files: the path of each, and the object into which a request's body is merged.

pods:
  path: /api/v1/namespaces/$NAME/pods
  object: {apiVersion: v1, kind: Pod, metadata: {name: x},
    spec: {schedulerName: other, automountServiceAccountToken: false, containers: [{name: c, image: i}]}}
  parts: {container: /spec/containers/0}

podtemplates:
  path: /api/v1/namespaces/$NAME/podtemplates
  object: {apiVersion: v1, kind: PodTemplate, metadata: {name: x},
    template: {spec: {containers: [{name: c, image: i, ports: [{containerPort: 80}], env: [{name: A, value: a}],
    resources: {limits: {cpu: '1'}}, readinessProbe: {tcpSocket: {port: 80}}, volumeMounts: [{name: v, mountPath: /v}]}],
    volumes: [{name: v, secret: {secretName: s}}], tolerations: [{key: k, operator: Exists}]}}}
  parts: {pod: /template/spec, container: /template/spec/containers/0}

deployments:
  path: /apis/apps/v1/namespaces/$NAME/deployments
  object: {apiVersion: apps/v1, kind: Deployment, metadata: {name: x},
    spec: {replicas: 0, selector: {matchLabels: {app: a}}, template: &template {metadata: {labels: {app: a}}, spec: {containers: [{name: c, image: i}]}}}}

replicasets:
  path: /apis/apps/v1/namespaces/$NAME/replicasets
  object: {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: x},
    spec: {replicas: 0, selector: {matchLabels: {app: a}}, template: *template}}

statefulsets:
  path: /apis/apps/v1/namespaces/$NAME/statefulsets
  object: {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: x},
    spec: {replicas: 0, selector: {matchLabels: {app: a}}, template: *template}}

daemonsets:
  path: /apis/apps/v1/namespaces/$NAME/daemonsets
  object: {apiVersion: apps/v1, kind: DaemonSet, metadata: {name: x},
    spec: {selector: {matchLabels: {app: a}}, template: *template}}

controllerrevisions:
  path: /apis/apps/v1/namespaces/$NAME/controllerrevisions
  object: {apiVersion: apps/v1, kind: ControllerRevision, metadata: {name: x},
    revision: 1, data: {a: b}}

replicationcontrollers:
  path: /api/v1/namespaces/$NAME/replicationcontrollers
  object: {apiVersion: v1, kind: ReplicationController, metadata: {name: x},
    spec: {replicas: 0, template: *template}}

jobs:
  path: /apis/batch/v1/namespaces/$NAME/jobs
  object: {apiVersion: batch/v1, kind: Job, metadata: {name: x},
    spec: {suspend: true, template: &job {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}

cronjobs:
  path: /apis/batch/v1/namespaces/$NAME/cronjobs
  object: {apiVersion: batch/v1, kind: CronJob, metadata: {name: x},
    spec: {schedule: '@daily', jobTemplate: {spec: {template: *job}}}}

horizontalpodautoscalers:
  path: /apis/autoscaling/v2/namespaces/$NAME/horizontalpodautoscalers
  object: {apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: x},
    spec: {maxReplicas: 2, scaleTargetRef: &target {apiVersion: apps/v1, kind: Deployment, name: d}}}

autoscalers-v1:
  path: /apis/autoscaling/v1/namespaces/$NAME/horizontalpodautoscalers
  object: {apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: x},
    spec: {maxReplicas: 2, scaleTargetRef: *target}}

poddisruptionbudgets:
  path: /apis/policy/v1/namespaces/$NAME/poddisruptionbudgets
  object: {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: x},
    spec: {minAvailable: 1, selector: {matchLabels: {app: a}}}}

configmaps:
  path: /api/v1/namespaces/$NAME/configmaps
  object: {apiVersion: v1, kind: ConfigMap, metadata: {name: x},
    data: {k: v}}

secrets:
  path: /api/v1/namespaces/$NAME/secrets
  object: {apiVersion: v1, kind: Secret, metadata: {name: x},
    data: {k: dg==}}

serviceaccounts:
  path: /api/v1/namespaces/$NAME/serviceaccounts
  object: {apiVersion: v1, kind: ServiceAccount, metadata: {name: x},
    imagePullSecrets: [{name: s}]}

services:
  path: /api/v1/namespaces/$NAME/services
  object: {apiVersion: v1, kind: Service, metadata: {name: x},
    spec: {clusterIP: None, ports: [{name: p, port: 80}]}}

selecting-services:
  path: /api/v1/namespaces/$NAME/services
  object: {apiVersion: v1, kind: Service, metadata: {name: x}, spec: {selector: {a: b}, ports: [{port: 80}]}}
  see: [/spec/ipFamilyPolicy, /spec/ipFamilies]

endpoints:
  path: /api/v1/namespaces/$NAME/endpoints
  object: {apiVersion: v1, kind: Endpoints, metadata: {name: x},
    subsets: [{addresses: [{ip: 10.1.1.1}], ports: [{port: 80}]}]}

endpointslices:
  path: /apis/discovery.k8s.io/v1/namespaces/$NAME/endpointslices
  object: {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: x},
    addressType: IPv4, endpoints: [{addresses: [10.1.1.1]}], ports: [{port: 80}]}

events:
  path: /api/v1/namespaces/$NAME/events
  object: {apiVersion: v1, kind: Event, metadata: {name: x},
    involvedObject: {namespace: $NAME}}

limitranges:
  path: /api/v1/namespaces/$NAME/limitranges
  object: {apiVersion: v1, kind: LimitRange, metadata: {name: x},
    spec: {limits: [{type: Container, max: {cpu: '2'}}]}}

resourcequotas:
  path: /api/v1/namespaces/$NAME/resourcequotas
  object: {apiVersion: v1, kind: ResourceQuota, metadata: {name: x},
    spec: {hard: {pods: '2'}}}

persistentvolumeclaims:
  path: /api/v1/namespaces/$NAME/persistentvolumeclaims
  object: {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: x},
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: none}}

leases:
  path: /apis/coordination.k8s.io/v1/namespaces/$NAME/leases
  object: {apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: x},
    spec: {holderIdentity: a}}

ingresses:
  path: /apis/networking.k8s.io/v1/namespaces/$NAME/ingresses
  object: {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: x},
    spec: {ingressClassName: other, defaultBackend: {service: {name: s, port: {number: 80}}}}}

networkpolicies:
  path: /apis/networking.k8s.io/v1/namespaces/$NAME/networkpolicies
  object: {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: x},
    spec: {ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}}], ports: [{port: 80}]}]}}

roles:
  path: /apis/rbac.authorization.k8s.io/v1/namespaces/$NAME/roles
  object: {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: x},
    rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]}

rolebindings:
  path: /apis/rbac.authorization.k8s.io/v1/namespaces/$NAME/rolebindings
  object: {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: x},
    roleRef: {kind: Role, name: r}, subjects: [{kind: User, name: u}]}

clusterroles:
  path: /apis/rbac.authorization.k8s.io/v1/clusterroles
  object: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: $NAME-x},
    rules: [{nonResourceURLs: [/a], verbs: [get]}]}

namespaces:
  path: /api/v1/namespaces
  object: {apiVersion: v1, kind: Namespace, metadata: {name: $NAME-x},
    spec: {}}

nodes:
  path: /api/v1/nodes
  object: {apiVersion: v1, kind: Node, metadata: {name: $NAME-x},
    spec: {taints: [{key: k, effect: NoSchedule}]}}

persistentvolumes:
  path: /api/v1/persistentvolumes
  object: {apiVersion: v1, kind: PersistentVolume, metadata: {name: $NAME-x},
    spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /p}}}

storageclasses:
  path: /apis/storage.k8s.io/v1/storageclasses
  object: {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: $NAME-x},
    provisioner: example.com/p}

csidrivers:
  path: /apis/storage.k8s.io/v1/csidrivers
  object: {apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: $NAME-x},
    spec: {}}

ingressclasses:
  path: /apis/networking.k8s.io/v1/ingressclasses
  object: {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: $NAME-x},
    spec: {controller: example.com/c}}

priorityclasses:
  path: /apis/scheduling.k8s.io/v1/priorityclasses
  object: {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: $NAME-x},
    value: 1}

runtimeclasses:
  path: /apis/node.k8s.io/v1/runtimeclasses
  object: {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: $NAME-x},
    handler: h}

subjectaccessreviews:
  path: /apis/authorization.k8s.io/v1/subjectaccessreviews
  object: {spec: {user: u}}

batch:
  path: /apis/batch/v1
