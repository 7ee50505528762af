//! The applications of a plan, and their manifests.

use std::fmt;

use objects::kinds::annotations::STATELESS;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Runner;

/// The namespace of all applications. Their pods have the label `app`, with the application's name.
pub const NAMESPACE: &str = "default";
/// The name of each pod's only container.
pub const CONTAINER: &str = "app";
/// The port of each application and of its Service.
pub const PORT: u16 = 8080;
/// The directory in which an application keeps its data, unless that is [`Storage::Elsewhere`].
pub const DATA_PATH: &str = "/data";
/// Follows the name of an application that needs a peer in the name of its headless Service, which also publishes pods
/// that are not Ready. The pod `db-1` has the DNS name `db-1.db-peers.default.svc.cluster.local`.
pub const PEERS_SUFFIX: &str = "-peers";
/// The grace period of a pod that stops at once.
const MIN_GRACE_SECONDS: u64 = 2;

/// A Deployment, StatefulSet or DaemonSet, with a Service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Application {
    /// Has no hyphen, so it is the part of a pod's name before the first one.
    pub name: String,
    /// Number of pods. For a DaemonSet it is the number of nodes.
    pub replicas: usize,
    /// Seconds from the start of a container until it serves.
    pub start_seconds: u64,
    /// Seconds from the first SIGTERM until a container exits, also if it does not serve yet.
    pub stop_seconds: u64,
    /// Whether a container whose volume has served before waits, after `start_seconds`, until it reaches a running
    /// container of another replica, which need not serve. Such an application is a StatefulSet with a probe.
    pub needs_peer: bool,
    /// Whether it has a readiness probe. Without one, it is Ready before it serves.
    pub has_probe: bool,
    /// Where it keeps its data.
    pub storage: Storage,
    /// Whether its workload has the annotation `hactl.io/stateless`. Its `emptyDir` is then a cache, without records.
    pub is_declared_stateless: bool,
    /// How its pods are replaced.
    pub strategy: Strategy,
    /// The value of its own PriorityClass, or 0 for none.
    pub priority: u64,
    /// Whether a PodDisruptionBudget allows only one unavailable pod.
    pub has_budget: bool,
    /// Each pod's CPU request, as a percentage of a node's allocatable CPU.
    pub cpu_percent: u64,
    /// The node that its pods prefer.
    pub prefers: Option<String>,
    /// What each of its pods exhausts, from its start. A hog of the disk fills its volume.
    pub hog: Option<Resource>,
}

/// Where an application keeps data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Storage {
    /// It has no volume.
    #[default]
    Stateless,
    /// An `emptyDir` at `/tmp`, which holds no data.
    Scratch,
    /// An `emptyDir`.
    EmptyDir,
    /// The `hostPath` `/var/tmp/chaos/NAME`.
    HostPath,
    /// A ReadWriteOnce claim of the default class, which is local to a node.
    Claim,
    /// Such a claim for each pod of a StatefulSet.
    ClaimTemplate,
    /// A claim on a file system that all machines share, and that no fault of their network affects.
    SharedClaim(AccessMode),
    /// A `VOLUME` of its image. Its manifest has no volume.
    ImageVolume,
    /// The writable layer of its container. Its manifest has no volume.
    Layer,
    /// Another system, whose jobs it must do once each. Its manifest has no volume.
    Elsewhere,
}

/// The access mode of a claim. The application has a single writer, whatever the mode allows.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum AccessMode {
    /// One node may mount the volume.
    ReadWriteOnce,
    /// One pod may mount it.
    ReadWriteOncePod,
    /// Any number of nodes may mount it.
    ReadWriteMany,
}

impl Storage {
    /// Returns whether the application writes data.
    pub fn has_data(self) -> bool {
        !matches!(self, Self::Stateless | Self::Scratch)
    }

    /// Returns whether it is a claim on a node's own disk.
    pub(super) fn is_local_claim(self) -> bool {
        matches!(self, Self::Claim | Self::ClaimTemplate)
    }

    pub(super) fn is_shared_claim(self) -> bool {
        matches!(self, Self::SharedClaim(_))
    }

    /// Returns whether each pod has its own data or none, and a manifest that shows it.
    pub(super) fn allows_replicas(self) -> bool {
        matches!(self, Self::Stateless | Self::Scratch | Self::EmptyDir | Self::ClaimTemplate)
    }
}

/// How an application's pods are replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Strategy {
    /// A Deployment with the default rolling update.
    #[default]
    Surge,
    /// A Deployment with `maxSurge: 0`.
    NoSurge,
    /// A Deployment with the strategy `Recreate`.
    Recreate,
    /// A StatefulSet.
    Stateful,
    /// A DaemonSet.
    Daemon,
}

/// A resource of a node that a hog exhausts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Resource {
    /// Disk space.
    Disk,
    /// Process IDs.
    Pids,
    /// The kernel's connection table.
    Connections,
}

impl Application {
    /// Returns a Deployment of one pod that has no data, declares nothing, starts at once and has a probe.
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), replicas: 1, has_probe: true, ..Self::default() }
    }

    /// Returns such a Deployment that is declared stateless.
    pub(super) fn stateless(name: &str) -> Self {
        Self { is_declared_stateless: true, ..Self::new(name) }
    }

    /// Returns whether its containers keep a [`super::Journal`].
    pub fn keeps_records(&self) -> bool {
        self.storage.has_data() && !self.is_declared_stateless && self.hog.is_none()
    }

    /// Returns whether it can do what its number of replicas and its annotation declare.
    pub(super) fn is_truthful(&self) -> bool {
        let declares = self.replicas > 1 || self.is_declared_stateless;
        let has_lasting_data = self.storage.is_local_claim();
        (!declares || self.storage.allows_replicas()) && !(self.is_declared_stateless && has_lasting_data)
    }

    /// Returns whether the pod with this name belongs to the application.
    pub fn owns(&self, pod: &str) -> bool {
        pod.split('-').next() == Some(self.name.as_str())
    }

    /// Returns its pods' grace period in seconds, which is enough for them to stop.
    pub(super) fn grace_seconds(&self) -> u64 {
        MIN_GRACE_SECONDS.max(2 * self.stop_seconds)
    }

    fn kind(&self) -> &'static str {
        match self.strategy {
            Strategy::Surge | Strategy::NoSurge | Strategy::Recreate => "Deployment",
            Strategy::Stateful => "StatefulSet",
            Strategy::Daemon => "DaemonSet",
        }
    }

    /// Returns the API path of the collection that holds its workload.
    pub fn collection(&self) -> String {
        format!("/apis/apps/v1/namespaces/{NAMESPACE}/{}s", self.kind().to_lowercase())
    }

    /// Returns its objects in the order of their creation, each after the API path of its collection. All but the
    /// headless Service have the application's name.
    pub(super) fn manifests(&self, runner: &dyn Runner, node_cpu_millis: u64) -> Vec<(String, Value)> {
        let object = |version: &str, kind: &str, mut fields: Value| {
            fields["apiVersion"] = json!(version);
            fields["kind"] = json!(kind);
            fields["metadata"] = json!({"name": self.name});
            fields
        };
        let selector = json!({"matchLabels": {"app": self.name}});

        let spec = json!({"selector": {"app": self.name}, "ports": [{"port": PORT}]});
        let service = object("v1", "Service", json!({"spec": spec}));
        let services = format!("/api/v1/namespaces/{NAMESPACE}/services");
        let mut manifests = vec![(services.clone(), service)];
        let peers = format!("{}{PEERS_SUFFIX}", self.name);
        if self.needs_peer {
            let spec = json!({"selector": {"app": self.name}, "clusterIP": "None", "publishNotReadyAddresses": true});
            let mut service = object("v1", "Service", json!({"spec": spec}));
            service["metadata"]["name"] = json!(peers);
            manifests.push((services, service));
        }
        if self.priority > 0 {
            let class = object("scheduling.k8s.io/v1", "PriorityClass", json!({"value": self.priority}));
            manifests.push(("/apis/scheduling.k8s.io/v1/priorityclasses".to_owned(), class));
        }
        let size = json!({"storage": "16Mi"});
        let mut claim_spec = json!({"accessModes": [AccessMode::ReadWriteOnce], "resources": {"requests": size}});
        if let Storage::SharedClaim(mode) = self.storage {
            let source = json!({"path": runner.shared_directory(self), "type": "DirectoryOrCreate"});
            let spec = json!({"accessModes": [mode], "capacity": size, "hostPath": source});
            let volume = object("v1", "PersistentVolume", json!({"spec": spec}));
            manifests.push(("/api/v1/persistentvolumes".to_owned(), volume));
            claim_spec["accessModes"] = json!([mode]);
            claim_spec["storageClassName"] = json!("");
            claim_spec["volumeName"] = json!(self.name);
        }
        if matches!(self.storage, Storage::Claim | Storage::SharedClaim(_)) {
            let claim = object("v1", "PersistentVolumeClaim", json!({"spec": claim_spec}));
            manifests.push((format!("/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims"), claim));
        }
        if self.has_budget {
            let spec = json!({"maxUnavailable": 1, "selector": selector});
            let budget = object("policy/v1", "PodDisruptionBudget", json!({"spec": spec}));
            manifests.push((format!("/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets"), budget));
        }

        let pod = self.pod_spec(runner.container(self), node_cpu_millis);
        let template = json!({"metadata": {"labels": {"app": self.name}}, "spec": pod});
        let mut spec = json!({"selector": selector, "template": template});
        if self.strategy != Strategy::Daemon {
            spec["replicas"] = json!(self.replicas);
        }
        if self.storage == Storage::ClaimTemplate {
            spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim_spec}]);
        }
        match self.strategy {
            Strategy::Surge | Strategy::Daemon => {}
            Strategy::NoSurge => spec["strategy"] = json!({"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}),
            Strategy::Recreate => spec["strategy"] = json!({"type": "Recreate"}),
            Strategy::Stateful => spec["serviceName"] = json!(peers),
        }
        let mut workload = object("apps/v1", self.kind(), json!({"spec": spec}));
        if self.is_declared_stateless {
            workload["metadata"]["annotations"] = json!({STATELESS: "true"});
        }
        manifests.push((self.collection(), workload));
        manifests
    }

    fn pod_spec(&self, mut container: Value, node_cpu_millis: u64) -> Value {
        let mut spec = json!({"terminationGracePeriodSeconds": self.grace_seconds()});
        container["name"] = json!(CONTAINER);
        if self.cpu_percent > 0 {
            container["resources"]["requests"]["cpu"] = json!(format!("{}m", node_cpu_millis * self.cpu_percent / 100));
        }
        let volume = self.volume();
        if volume.is_some() || self.storage == Storage::ClaimTemplate {
            let path = if self.storage.has_data() { DATA_PATH } else { "/tmp" };
            container["volumeMounts"] = json!([{"name": "data", "mountPath": path}]);
        }
        if let Some(volume) = volume {
            spec["volumes"] = json!([volume]);
        }
        if self.priority > 0 {
            spec["priorityClassName"] = json!(self.name);
        }
        if let Some(node) = &self.prefers {
            let term = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
            let terms = json!([{"weight": 100, "preference": {"matchExpressions": [term]}}]);
            spec["affinity"] = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}});
        }
        spec["containers"] = json!([container]);
        spec
    }

    fn volume(&self) -> Option<Value> {
        match self.storage {
            Storage::Stateless
            | Storage::ClaimTemplate
            | Storage::ImageVolume
            | Storage::Layer
            | Storage::Elsewhere => None,
            Storage::Scratch | Storage::EmptyDir => Some(json!({"name": "data", "emptyDir": {}})),
            Storage::HostPath => {
                let path = format!("/var/tmp/chaos/{}", self.name);
                Some(json!({"name": "data", "hostPath": {"path": path, "type": "DirectoryOrCreate"}}))
            }
            Storage::Claim | Storage::SharedClaim(_) => {
                Some(json!({"name": "data", "persistentVolumeClaim": {"claimName": self.name}}))
            }
        }
    }
}

impl fmt::Display for Application {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {} × {:?}, {:?}", self.name, self.replicas, self.storage, self.strategy)?;
        let properties = [
            self.is_declared_stateless.then(|| "declared stateless".to_owned()),
            (self.start_seconds > 0).then(|| format!("starts in {} s", self.start_seconds)),
            (self.stop_seconds > 0).then(|| format!("stops in {} s", self.stop_seconds)),
            self.needs_peer.then(|| "needs a peer".to_owned()),
            (!self.has_probe).then(|| "no probe".to_owned()),
            (self.priority > 0).then(|| format!("priority {}", self.priority)),
            self.has_budget.then(|| "disruption budget".to_owned()),
            (self.cpu_percent > 0).then(|| format!("{} % of a node", self.cpu_percent)),
            self.prefers.as_ref().map(|node| format!("prefers {node}")),
            self.hog.map(|resource| format!("exhausts {resource:?}")),
        ];
        properties.iter().flatten().try_for_each(|property| write!(out, ", {property}"))
    }
}
