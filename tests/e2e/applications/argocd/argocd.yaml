# The components of Argo CD's "core" installation that sync an Application. REPOSITORY is a Git repository on the host.
apiVersion: v1
kind: List
items:
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: applications.argoproj.io}
    spec:
      group: argoproj.io
      scope: Namespaced
      names: {kind: Application, plural: applications}
      versions: &versions
        - name: v1alpha1
          served: true
          storage: true
          schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: appprojects.argoproj.io}
    spec:
      group: argoproj.io
      scope: Namespaced
      names: {kind: AppProject, plural: appprojects}
      versions: *versions
  - apiVersion: v1
    kind: ServiceAccount
    metadata: {name: argocd}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: {name: argocd}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
    subjects: [{kind: ServiceAccount, namespace: default, name: argocd}]
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: argocd-cm, labels: {app.kubernetes.io/part-of: argocd}}
  - apiVersion: v1
    kind: Secret
    metadata: {name: argocd-secret, labels: {app.kubernetes.io/part-of: argocd}}
    stringData: {server.secretkey: only-for-tests}
  - apiVersion: v1
    kind: Service
    metadata: {name: argocd-redis}
    spec: {selector: {component: redis}, ports: [{port: 6379}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: argocd-repo-server}
    spec: {selector: {component: repo-server}, ports: [{port: 8081}]}
  - apiVersion: v1
    kind: Pod
    metadata: {name: redis, labels: {app: argocd, component: redis}}
    spec:
      containers:
        - name: main
          image: &image hactl.test/argocd:1
          command: [redis-server, --save, "", --protected-mode, "no"]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1}
  - apiVersion: v1
    kind: Pod
    metadata: {name: repo-server, labels: {app: argocd, component: repo-server}}
    spec:
      containers:
        - name: main
          image: *image
          command: [argocd, --redis=argocd-redis:6379, --revision-cache-expiration=3s, --loglevel=warn]
          env:
            - {name: ARGOCD_BINARY_NAME, value: argocd-repo-server}
            - {name: ARGOCD_GPG_ENABLED, value: "false"}
          readinessProbe: {tcpSocket: {port: 8081}, periodSeconds: 1}
          volumeMounts: [{name: git, mountPath: /shop.git, readOnly: true}]
      volumes: [{name: git, hostPath: {path: REPOSITORY}}]
  - apiVersion: v1
    kind: Pod
    metadata: {name: controller, labels: {app: argocd, component: controller}}
    spec:
      serviceAccountName: argocd
      containers:
        - name: main
          image: *image
          # By default, Argo CD takes minutes to notice a commit, and to repair an object repeatedly.
          command:
            - argocd
            - --redis=argocd-redis:6379
            - --app-resync=5
            - --app-resync-jitter=0
            - --self-heal-timeout-seconds=1
            - --loglevel=warn
          env:
            - {name: ARGOCD_BINARY_NAME, value: argocd-application-controller}
            # Otherwise each connection to the repository server waits for a DNS server outside the cluster.
            - {name: GRPC_ENABLE_TXT_SERVICE_CONFIG, value: "false"}
          readinessProbe: {httpGet: {path: /healthz, port: 8082}, periodSeconds: 1}
