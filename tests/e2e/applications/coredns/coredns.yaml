# CoreDNS with the permissions that kubeadm gives it, and a client.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ServiceAccount
    metadata: {name: coredns, namespace: kube-system}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRole
    metadata: {name: coredns}
    rules:
      - {apiGroups: [""], resources: [endpoints, services, pods, namespaces], verbs: [list, watch]}
      - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: {name: coredns}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: coredns}
    subjects: [{kind: ServiceAccount, namespace: kube-system, name: coredns}]
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: coredns, namespace: kube-system}
    data:
      # The built-in server does not know the zone coredns.test, so only CoreDNS can respond for it.
      Corefile: |
        . {
            errors
            ready
            kubernetes cluster.local coredns.test
        }
  - apiVersion: v1
    kind: Pod
    metadata: {name: coredns, namespace: kube-system, labels: {k8s-app: kube-dns}}
    spec:
      serviceAccountName: coredns
      dnsPolicy: Default
      containers:
        - name: main
          image: &image hactl.test/coredns:1
          command: [coredns, -conf, /config/Corefile]
          readinessProbe: {httpGet: {path: /ready, port: 8181}, periodSeconds: 1}
          volumeMounts: [{name: config, mountPath: /config}]
      volumes: [{name: config, configMap: {name: coredns}}]
  - apiVersion: v1
    kind: Pod
    metadata: {name: client}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: *image, command: [sleep, infinity]}]
