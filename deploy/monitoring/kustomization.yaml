# `kubectl apply -k` on this directory runs Prometheus with the scrape configuration and the alert rules.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [rbac.yaml, deployment.yaml]
configMapGenerator:
  - {name: prometheus, namespace: hactl-monitoring, files: [prometheus.yaml, alerts.yaml]}
