# The usual objects of an application. Nothing is excluded from the plan with `ignore_changes` or `ignore_annotations`.
terraform {
  required_providers {
    kubernetes = { source = "registry.terraform.io/hashicorp/kubernetes" }
  }
}

variable "release" { type = string }
variable "workers" { default = 1 }

locals {
  namespace = kubernetes_namespace_v1.shop.metadata[0].name
  settings  = kubernetes_config_map_v1.settings.metadata[0].name
  image     = "hactl.test/opentofu:1"
  command   = ["sh", "-c", "echo $RELEASE; trap exit TERM; sleep infinity & wait"]
}

resource "kubernetes_namespace_v1" "shop" {
  metadata { name = "shop" }
}

resource "kubernetes_config_map_v1" "settings" {
  metadata {
    name      = "settings"
    namespace = local.namespace
  }
  data = { RELEASE = var.release }
}

resource "kubernetes_secret_v1" "password" {
  metadata {
    name      = "password"
    namespace = local.namespace
  }
  data = { password = var.release }
}

resource "kubernetes_service_account_v1" "reader" {
  metadata {
    name      = "reader"
    namespace = local.namespace
  }
}

resource "kubernetes_role_v1" "reader" {
  metadata {
    name      = "reader"
    namespace = local.namespace
  }
  rule {
    api_groups = [""]
    resources  = ["pods"]
    verbs      = ["get"]
  }
}

resource "kubernetes_role_binding_v1" "reader" {
  metadata {
    name      = "reader"
    namespace = local.namespace
  }
  role_ref {
    api_group = "rbac.authorization.k8s.io"
    kind      = "Role"
    name      = "reader"
  }
  subject {
    kind      = "ServiceAccount"
    name      = "reader"
    namespace = local.namespace
  }
}

resource "kubernetes_resource_quota_v1" "pods" {
  metadata {
    name      = "pods"
    namespace = local.namespace
  }
  spec { hard = { pods = 50 } }
}

resource "kubernetes_deployment_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    selector { match_labels = { app = "web" } }
    template {
      metadata { labels = { app = "web", release = var.release } }
      spec {
        container {
          name    = "main"
          image   = local.image
          command = local.command
        }
      }
    }
  }
}

resource "kubernetes_horizontal_pod_autoscaler_v2" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    min_replicas = 2
    max_replicas = 2
    scale_target_ref {
      api_version = "apps/v1"
      kind        = "Deployment"
      name        = kubernetes_deployment_v1.web.metadata[0].name
    }
  }
}

resource "kubernetes_pod_disruption_budget_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    min_available = 1
    selector { match_labels = { app = "web" } }
  }
}

resource "kubernetes_deployment_v1" "worker" {
  metadata {
    name        = "worker"
    namespace   = local.namespace
    annotations = { "hactl.io/restart-on-change" = "true" }
  }
  spec {
    replicas = var.workers
    selector { match_labels = { app = "worker" } }
    template {
      metadata { labels = { app = "worker" } }
      spec {
        container {
          name    = "main"
          image   = local.image
          command = local.command
          env_from {
            config_map_ref { name = local.settings }
          }
        }
      }
    }
  }
}

resource "kubernetes_deployment_v1" "canary" {
  metadata {
    name        = "canary"
    namespace   = local.namespace
    annotations = { "hactl.io/auto-rollback" = "true" }
  }
  # The short deadline can pass before the first pod runs.
  wait_for_rollout = false
  spec {
    progress_deadline_seconds = 10
    selector { match_labels = { app = "canary" } }
    template {
      metadata { labels = { app = "canary" } }
      spec {
        container {
          name    = "main"
          image   = local.image
          command = local.command
        }
      }
    }
  }
}

resource "kubernetes_stateful_set_v1" "database" {
  metadata {
    name        = "database"
    namespace   = local.namespace
    annotations = { "hactl.io/restart-on-change" = "true" }
  }
  spec {
    service_name = "headless"
    selector { match_labels = { app = "database" } }
    template {
      metadata { labels = { app = "database" } }
      spec {
        container {
          name    = "main"
          image   = local.image
          command = local.command
          env_from {
            config_map_ref { name = local.settings }
          }
          volume_mount {
            name       = "data"
            mount_path = "/data"
          }
        }
      }
    }
    volume_claim_template {
      metadata { name = "data" }
      spec {
        access_modes = ["ReadWriteOnce"]
        resources { requests = { storage = "1Mi" } }
      }
    }
  }
}

resource "kubernetes_daemon_set_v1" "agent" {
  metadata {
    name        = "agent"
    namespace   = local.namespace
    annotations = { "hactl.io/restart-on-change" = "true" }
  }
  spec {
    selector { match_labels = { app = "agent" } }
    template {
      metadata { labels = { app = "agent" } }
      spec {
        container {
          name    = "main"
          image   = local.image
          command = local.command
          env_from {
            config_map_ref { name = local.settings }
          }
        }
      }
    }
  }
}

resource "kubernetes_job_v1" "migrate" {
  metadata {
    name      = "migrate"
    namespace = local.namespace
  }
  spec {
    template {
      metadata {}
      spec {
        restart_policy = "Never"
        container {
          name    = "main"
          image   = local.image
          command = ["sleep", "0"]
        }
      }
    }
  }
  timeouts { create = "3m" }
}

resource "kubernetes_cron_job_v1" "report" {
  metadata {
    name      = "report"
    namespace = local.namespace
  }
  spec {
    schedule = "* * * * *"
    job_template {
      metadata {}
      spec {
        template {
          metadata {}
          spec {
            restart_policy = "Never"
            container {
              name    = "main"
              image   = local.image
              command = ["sleep", "0"]
            }
          }
        }
      }
    }
  }
}

resource "kubernetes_persistent_volume_claim_v1" "files" {
  metadata {
    name      = "files"
    namespace = local.namespace
  }
  # The claim is bound when its pod is scheduled.
  wait_until_bound = false
  spec {
    access_modes = ["ReadWriteOnce"]
    resources { requests = { storage = "1Mi" } }
  }
}

resource "kubernetes_pod_v1" "files" {
  metadata {
    name      = "files"
    namespace = local.namespace
  }
  spec {
    container {
      name    = "main"
      image   = local.image
      command = local.command
      volume_mount {
        name       = "data"
        mount_path = "/data"
      }
    }
    volume {
      name = "data"
      persistent_volume_claim { claim_name = kubernetes_persistent_volume_claim_v1.files.metadata[0].name }
    }
  }
}

resource "kubernetes_service_v1" "web" {
  for_each = { web = "ClusterIP", headless = "ClusterIP", nodes = "NodePort", public = "LoadBalancer" }
  # A local cluster has no address for a load balancer.
  wait_for_load_balancer = false
  metadata {
    name      = each.key
    namespace = local.namespace
  }
  spec {
    type       = each.value
    cluster_ip = each.key == "headless" ? "None" : null
    selector   = { app = "web" }
    port { port = 8080 }
  }
}

resource "kubernetes_ingress_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    rule {
      host = "${var.release}.shop.test"
      http {
        path {
          path = "/"
          backend {
            service {
              name = "web"
              port { number = 8080 }
            }
          }
        }
      }
    }
  }
}

resource "kubernetes_network_policy_v1" "web" {
  metadata {
    name      = "web"
    namespace = local.namespace
  }
  spec {
    policy_types = ["Ingress"]
    pod_selector { match_labels = { app = "web" } }
    ingress {
      ports { port = 8080 }
    }
  }
}

# This resource type uses the OpenAPI document, dry runs and server-side apply.
resource "kubernetes_manifest" "ingress" {
  manifest = {
    apiVersion = "networking.k8s.io/v1"
    kind       = "Ingress"
    metadata   = { name = "manifest", namespace = local.namespace }
    spec       = { rules = [{ host = "${var.release}.manifest.test" }] }
  }
}
