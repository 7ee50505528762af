//! The pod and container that a stream is meant for.

use objects::meta;
use serde_json::{Value, json};

use crate::config::{PodRef, StreamError};
use crate::query::Version;
use crate::read;
use crate::server::Call;
use crate::status::{Failure, Result};
use crate::workers::record_bytes;

/// The annotation that names the container meant when none is named.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// A pod, and the fields of its object that select a container or a port.
pub struct Target {
    pub pod: PodRef,
    pub object: Value,
}

impl Target {
    /// The pod that the request names; it may have no node yet.
    pub async fn of(call: &Call) -> Result<Self> {
        Self::named(call, &call.resource.name).await
    }

    pub async fn named(call: &Call, name: &str) -> Result<Self> {
        let root = read::at(call.replica(), Version::Newest).await?;
        let pods = call.server.kinds.by_resource("", "pods").ok_or_else(Failure::no_such_path)?;
        let key = control::record::key(pods, &call.resource.namespace, name);
        let record = root.get(&key).ok_or_else(|| Failure::not_found(pods, name))?;
        let pod = PodRef {
            namespace: call.resource.namespace.clone(),
            name: name.to_owned(),
            uid: control::emit::uid_on_node(record).to_owned(),
            node: record.header.node.clone(),
        };
        let object = call.work.run(record_bytes(record), || summary(&control::record::parse(record))).await;
        Ok(Self { pod, object })
    }

    /// One that has a node.
    pub fn placed(self) -> Result<Self> {
        if self.pod.node.is_empty() {
            return Err(Failure::bad_request(format!("pod {} does not have a host assigned", self.pod.name)));
        }
        Ok(self)
    }

    /// One that runs on its node, or may yet.
    pub fn not_ended(self) -> Result<Self> {
        let phase = meta::text(&self.object, &["status", "phase"]);
        if matches!(phase, "Succeeded" | "Failed") {
            let why = format!("cannot exec into a container in a completed pod; current phase is {phase}");
            return Err(Failure::bad_request(why));
        }
        self.placed()
    }

    /// The container that is meant; refuses what the pod does not have.
    pub fn container(&self, asked: &str) -> Result<String> {
        container(asked, &self.object)
    }
}

/// Copies the fields that a [`Target`] needs. A request holds them for as long as the node takes to respond.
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

fn container(asked: &str, pod: &Value) -> Result<String> {
    let pod_name = meta::name(pod);
    let names = |field: &str| -> Vec<String> {
        meta::list(pod, &["spec", field]).iter().map(|c| meta::text(c, &["name"]).to_owned()).collect()
    };
    let (main, init) = (names("containers"), names("initContainers"));
    if asked.is_empty() {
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
                Err(Failure::bad_request(message))
            }
        };
    }
    let known = main.iter().chain(&init).chain(&names("ephemeralContainers")).any(|name| name == asked);
    if known {
        Ok(asked.to_owned())
    } else {
        Err(Failure::bad_request(format!("container {asked} is not valid for pod {pod_name}")))
    }
}

/// Why a node's stream could not be had, as an answer.
pub fn failure(call: &Call, error: StreamError) -> Failure {
    match error {
        StreamError::BadRequest(why) => Failure::bad_request(why),
        StreamError::NotFound(why) => Failure::gone_from_node(call.kind, &call.resource.name, &why),
        StreamError::Unavailable(why) => Failure::unavailable(why),
        StreamError::Forbidden(why) => Failure::denied(why),
        StreamError::Unreachable(why) | StreamError::Internal(why) => Failure::internal(why),
    }
}
