# Prometheus with the permissions and the scrape jobs that its charts install. It also observes its own pod.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: prometheus}}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRole
    metadata: {name: prometheus}
    rules:
      - {apiGroups: [""], resources: [nodes, nodes/metrics, services, endpoints, pods], verbs: [get, list, watch]}
      - {apiGroups: [""], resources: [nodes/proxy], resourceNames: [b], verbs: [get]}
      - {nonResourceURLs: [/metrics, /metrics/slis], verbs: [get]}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: {name: prometheus}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus}
    subjects: [{kind: ServiceAccount, namespace: default, name: prometheus}]
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: prometheus}
    data:
      prometheus.yml: |
        global: {scrape_interval: 5s, scrape_timeout: 5s}
        scrape_configs:
          - &apiserver
            job_name: apiserver
            scheme: https
            bearer_token_file: /var/run/secrets/kubernetes.io/serviceaccount/token
            tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
            kubernetes_sd_configs: [{role: endpoints}]
            relabel_configs:
              - action: keep
                source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_service_name, __meta_kubernetes_endpoint_port_name]
                regex: default;kubernetes;https
          - {<<: *apiserver, job_name: apiserver-slis, metrics_path: /metrics/slis}
          - &kubelet
            job_name: kubelet
            scheme: https
            honor_labels: true
            bearer_token_file: /var/run/secrets/kubernetes.io/serviceaccount/token
            tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
            kubernetes_sd_configs: [{role: node}]
            relabel_configs:
              - {source_labels: [__metrics_path__], target_label: metrics_path}
              - {target_label: job, replacement: kubelet}
          - {<<: *kubelet, job_name: cadvisor, metrics_path: /metrics/cadvisor}
          - {<<: *kubelet, job_name: probes, metrics_path: /metrics/probes}
          - {<<: *kubelet, job_name: resource, metrics_path: /metrics/resource}
          - <<: *apiserver
            job_name: proxied
            kubernetes_sd_configs: [{role: node}]
            relabel_configs:
              - {action: keep, source_labels: [__meta_kubernetes_node_name], regex: b}
              - {target_label: __address__, replacement: "kubernetes.default.svc:443"}
              - {target_label: __metrics_path__, replacement: /api/v1/nodes/b/proxy/metrics/cadvisor}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: prometheus}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  - apiVersion: v1
    kind: Pod
    metadata: {name: prometheus}
    spec:
      serviceAccountName: prometheus
      nodeSelector: {kubernetes.io/hostname: host}
      restartPolicy: Never
      containers:
        - name: main
          image: hactl.test/prometheus:1
          command: [/prometheus, --config.file=/config/prometheus.yml, --storage.tsdb.path=/data]
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {cpu: "1", memory: 1Gi}}
          readinessProbe: {httpGet: {path: /-/ready, port: 9090}, periodSeconds: 2}
          volumeMounts: [{name: config, mountPath: /config}, {name: data, mountPath: /data}]
      volumes:
        - {name: config, configMap: {name: prometheus}}
        - {name: data, persistentVolumeClaim: {claimName: prometheus}}
