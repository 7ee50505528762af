//! Resolves the pod and container that a log, exec, attach, port-forward or proxy request refers to.

use control::object::header::PodHeader;
use objects::meta;
use serde_json::{Value, json};

use crate::config::PodRef;
use crate::context::RequestContext;
use crate::request::query::ReadConsistency;
use crate::response::status::{Result, StatusError};
use crate::streams::pod_stream::StreamError;
use crate::verbs::read;
use crate::workers::record_bytes;

/// The annotation that selects the container for a request that names none.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// The pod that a stream request refers to, with the fields needed to select a container or port.
pub struct TargetPod {
    /// The identity and node of the pod.
    pub pod: PodRef,
    /// A reduced copy of the pod: its name, phase, default container, and container names and ports.
    pub object: Value,
}

impl TargetPod {
    /// Looks up the pod that the request names. The pod may be unscheduled.
    ///
    /// # Errors
    /// 404 if it does not exist.
    pub async fn from_request(call: &RequestContext) -> Result<Self> {
        Self::by_name(call, &call.resource.name).await
    }

    /// Looks up a pod by name in the request's namespace.
    ///
    /// # Errors
    /// 404 if it does not exist.
    pub async fn by_name(call: &RequestContext, name: &str) -> Result<Self> {
        let state = read::state_for(call.replica(), ReadConsistency::MostRecent).await?;
        let pods = &*objects::kinds::builtin::POD;
        let key = control::object::record::key(pods, &call.resource.namespace, name);
        let record = state.get(&key).ok_or_else(|| StatusError::not_found(pods, name))?;
        let pod = PodRef {
            namespace: call.resource.namespace.clone(),
            name: name.to_owned(),
            uid: PodHeader::new(record).uid_on_node().to_owned(),
            node: record.header.node.clone(),
        };
        let summarize = || control::object::record::parse(record).map(|pod| summary(&pod));
        let object = call.work.run(record_bytes(record), summarize).await.map_err(StatusError::internal)?;
        Ok(Self { pod, object })
    }

    /// Requires that the pod is bound to a node.
    ///
    /// # Errors
    /// 400 if it is not.
    pub fn require_scheduled(self) -> Result<Self> {
        if self.pod.node.is_empty() {
            return Err(StatusError::bad_request(format!("pod {} does not have a host assigned", self.pod.name)));
        }
        Ok(self)
    }

    /// Requires that the pod is bound to a node and has not completed.
    ///
    /// # Errors
    /// 400 otherwise.
    pub fn require_active(self) -> Result<Self> {
        let phase = meta::text(&self.object, &["status", "phase"]);
        if matches!(phase, "Succeeded" | "Failed") {
            let reason = format!("cannot exec into a container in a completed pod; current phase is {phase}");
            return Err(StatusError::bad_request(reason));
        }
        self.require_scheduled()
    }

    /// Returns the requested container, or the default container if the name is empty.
    ///
    /// # Errors
    /// 400 if the pod has no such container, or has several and no default.
    pub fn container(&self, requested: &str) -> Result<String> {
        resolve_container(requested, &self.object)
    }
}

/// Copies only the fields that a `TargetPod` needs, because a request holds them until the node responds.
fn summary(pod: &Value) -> Value {
    let mut summary = json!({});
    for path in [&["metadata", "name"][..], &["metadata", "annotations", DEFAULT_CONTAINER], &["status", "phase"]] {
        meta::copy(&mut summary, pod, path);
    }
    for field in ["containers", "initContainers", "ephemeralContainers"] {
        let containers = meta::list(pod, &["spec", field]).iter().map(|container| {
            let first_port = Vec::from_iter(meta::list(container, &["ports"]).first());
            json!({"name": container["name"], "ports": first_port})
        });
        meta::set(&mut summary, &["spec", field], containers.collect());
    }
    summary
}

fn resolve_container(requested: &str, pod: &Value) -> Result<String> {
    let pod_name = meta::name(pod);
    let names = |field: &str| -> Vec<String> {
        meta::list(pod, &["spec", field]).iter().map(|c| meta::text(c, &["name"]).to_owned()).collect()
    };
    let main = names("containers");
    let init = names("initContainers");
    if requested.is_empty() {
        let preferred = meta::annotation(pod, DEFAULT_CONTAINER);
        if main.iter().any(|name| name == preferred) {
            return Ok(preferred.to_owned());
        }
        return match main.as_slice() {
            [only] => Ok(only.clone()),
            _ => {
                let mut message = format!(
                    "a container name must be specified for pod {pod_name}, choose one of: [{}]",
                    main.join(" ")
                );
                if !init.is_empty() {
                    message.push_str(&format!(" or one of the init containers: [{}]", init.join(" ")));
                }
                Err(StatusError::bad_request(message))
            }
        };
    }
    let known = main.iter().chain(&init).chain(&names("ephemeralContainers")).any(|name| name == requested);
    if known {
        Ok(requested.to_owned())
    } else {
        Err(StatusError::bad_request(format!("container {requested} is not valid for pod {pod_name}")))
    }
}

/// Converts the error of a node stream to an API error.
pub fn stream_error(call: &RequestContext, error: StreamError) -> StatusError {
    match error {
        StreamError::BadRequest(reason) => StatusError::bad_request(reason),
        StreamError::NotFound(reason) => StatusError::not_found_on_node(&call.kind, &call.resource.name, &reason),
        StreamError::Unavailable(reason) | StreamError::Overloaded(reason) => StatusError::unavailable(reason),
        StreamError::Forbidden(reason) => StatusError::denied(reason),
        StreamError::Unreachable(reason) | StreamError::Internal(reason) => StatusError::internal(reason),
    }
}
