//! The result of a diagnosis. It is the content of `/hactl/v1/applications`, so fields are only ever added.

use serde::Serialize;
use state::Key;

/// Maximum length of a text that a user or a container can influence, in characters.
const MAX_TEXT_CHARS: usize = 1024;

/// How much attention a finding needs, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Severity {
    /// It is part of an ordinary start or rollout.
    Waiting,
    /// It is probably a mistake.
    Warning,
    /// The object does not work.
    Failing,
}

/// Why an object does not work.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Cause {
    /// How much attention it needs.
    pub severity: Severity,
    /// Its category in CamelCase, such as `OutOfMemory`.
    pub reason: &'static str,
    /// A sentence for people.
    pub message: String,
    /// The name of a pod that shows it.
    pub pod: Option<String>,
    /// The log of that pod that may explain it.
    pub log: Option<LogSource>,
}

impl Severity {
    pub(super) fn because(self, reason: &'static str, message: impl AsRef<str>) -> Cause {
        Cause { severity: self, reason, message: truncated(message.as_ref()), pod: None, log: None }
    }
}

/// One run of a container.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LogSource {
    /// The container's name.
    pub container: String,
    /// The parameter `previous` of `pods/log`.
    pub previous: bool,
    /// The container's restart count. The log must be read again when it changes.
    pub restarts: i32,
}

/// One step on the way of a request.
#[derive(Clone, Debug, Serialize)]
pub struct Link {
    /// `Host`, `Class`, `Gateway`, `Secret`, `Service`, `Pods` or `Port`; or `Backend` for one that is not followed.
    pub kind: &'static str,
    /// The name of the object, or a short description.
    pub text: String,
    /// Why requests end here.
    pub cause: Option<Cause>,
}

impl Link {
    pub(super) fn new(kind: &'static str, text: impl AsRef<str>, cause: Option<Cause>) -> Self {
        Self { kind, text: truncated(text.as_ref()), cause }
    }
}

/// The requests that the built-in Ingress and Gateways send to a Service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct RequestRate {
    /// Requests per second.
    pub requests: f64,
    /// Responses per second with a status of 500 or above.
    pub errors: f64,
}

/// The diagnosis of one object.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Entry {
    /// The object's plural resource name.
    pub resource: String,
    /// The object's namespace.
    pub namespace: String,
    /// The object's name.
    pub name: String,
    /// Its main facts in a few words, such as `1 of 2 pods Ready`.
    pub summary: String,
    /// Its most severe finding, or `None` if it works.
    pub cause: Option<Cause>,
    /// The way of requests for each rule of an Ingress, backend of a route or port of a Service, broken ones first.
    pub chains: Vec<Vec<Link>>,
    /// The requests to a Service, or to all Services of an Ingress or route.
    pub traffic: Option<RequestRate>,
    /// The resource of another entry that reports the same failure. `pods` stands for any workload.
    #[serde(skip)]
    pub covered_by: Option<&'static str>,
}

impl Entry {
    pub(super) fn new(key: &Key, summary: impl AsRef<str>, cause: Option<Cause>) -> Self {
        let Key { resource, namespace, name, .. } = key.clone();
        Self { resource, namespace, name, summary: truncated(summary.as_ref()), cause, ..Self::default() }
    }

    /// Returns the severity of the entry's cause.
    pub fn severity(&self) -> Option<Severity> {
        self.cause.as_ref().map(|cause| cause.severity)
    }

    /// Returns whether the object is a pod or creates pods.
    pub fn is_workload(&self) -> bool {
        self.resource == "pods" || super::workloads::RESOURCES.iter().any(|(_, resource)| *resource == self.resource)
    }
}

fn truncated(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}
