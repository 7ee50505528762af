# The configuration of a Prometheus that runs in the cluster, with the permissions of rbac.yaml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

# To be notified of alerts, name your Alertmanager:
# alerting:
#   alertmanagers:
#     - static_configs: [{targets: ["alertmanager.example.com:9093"]}]

scrape_configs:
  # The masters. The Service `kubernetes` lists those that are down as not ready, and they are scraped too.
  - job_name: apiserver
    scheme: https
    authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
    tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt, server_name: kubernetes}
    kubernetes_sd_configs:
      - {role: endpoints, namespaces: {names: [default]}}
    relabel_configs:
      - action: keep
        source_labels: [__meta_kubernetes_service_name, __meta_kubernetes_endpoint_port_name]
        regex: kubernetes;https

  # The nodes. They are not verified, so that one that gets no certificate from the masters is still scraped.
  - job_name: kubelet
    scheme: https
    authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
    tls_config: {insecure_skip_verify: true}
    kubernetes_sd_configs:
      - {role: node}
