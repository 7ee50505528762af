//! The result of a diagnosis. It is the content of `/hactl/v1/applications`, so fields are only ever added.

use std::collections::BTreeMap;

use problem::{Code, MAX_TEXT_BYTES, Problem, Severity, Subject};
use serde::{Deserialize, Serialize};
use state::Key;

use super::kinds;

/// Why an object does not work.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cause {
    /// The problem of the object. It has no consequences.
    #[serde(flatten)]
    pub problem: Problem,
    /// The name of a pod of the same namespace that shows it.
    pub pod: Option<String>,
    /// The log of that pod that may explain it.
    pub log: Option<LogSource>,
    /// The problems of other objects that lead to this one, the root cause first. Each needs its own permission.
    #[serde(skip)]
    pub upstream: Vec<Problem>,
    /// The messages that this object and those upstream have below their cause, if the full ones repeat it.
    #[serde(skip)]
    pub short_messages: BTreeMap<Subject, String>,
    /// The names of the failed nodes that cause it. They need the permission to list nodes.
    #[serde(skip)]
    pub nodes: Vec<String>,
}

impl From<Problem> for Cause {
    fn from(problem: Problem) -> Self {
        Self { problem, pod: None, log: None, upstream: Vec::new(), short_messages: BTreeMap::new(), nodes: Vec::new() }
    }
}

impl Cause {
    /// Returns a cause that has no subject until [`Self::about`] gives it one.
    pub(super) fn new(code: Code, message: impl AsRef<str>, remedy: impl Into<String>) -> Self {
        Problem::new(code, message.as_ref().trim_end().trim_end_matches('.'), remedy).into()
    }

    pub(super) fn with_severity(mut self, severity: Severity) -> Self {
        self.problem.severity = severity;
        self
    }

    /// Limits the severity.
    pub(super) fn at_most(mut self, severity: Severity) -> Self {
        self.problem.severity = self.problem.severity.min(severity);
        self
    }

    pub(super) fn since_ms(mut self, unix_ms: i64) -> Self {
        self.problem.since = Some(unix_ms / 1000);
        self
    }

    /// Makes the object at `key` the subject. If another object was, its problem remains upstream.
    pub(super) fn about(mut self, key: &Key) -> Self {
        let subject = kinds::subject_of(key);
        if self.problem.subject != Subject::cluster() && self.problem.subject != subject {
            self.upstream.push(self.problem.clone());
        }
        self.problem.subject = subject;
        self
    }

    /// Records that this follows from `origin`, which has a subject.
    pub(super) fn caused_by(self, origin: &Self) -> Self {
        Self { problem: self.problem, upstream: origin.problems(), ..origin.clone() }
    }

    /// Returns the problems from the root cause to the object's own. None is less severe than the last.
    pub fn problems(&self) -> Vec<Problem> {
        let all = self.upstream.iter().chain([&self.problem]);
        all.map(|one| one.clone().with_severity(one.severity.max(self.problem.severity))).collect()
    }

    /// Returns the visible ones of [`Self::problems`]. One whose direct cause is visible does not repeat it.
    pub fn chain(&self, mut is_visible: impl FnMut(&Problem) -> bool) -> Vec<Problem> {
        let mut chain = Vec::new();
        let mut follows_cause = false;
        for mut problem in self.problems() {
            if follows_cause && let Some(message) = self.short_messages.get(&problem.subject) {
                problem.message.clone_from(message);
            }
            follows_cause = is_visible(&problem);
            if follows_cause {
                chain.push(problem);
            }
        }
        chain
    }
}

/// One run of a container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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
    /// `Host`, `Class`, `Gateway`, `Secret`, `Service`, `Pods` or `Port`; or `Backend` for another kind or namespace.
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

/// A Service that receives requests from outside the cluster.
#[derive(Clone, Debug)]
pub struct Target {
    /// The host names or addresses of the requests. `*` stands for any.
    pub hosts: Vec<String>,
    /// The Service. It may be missing, or in another namespace.
    pub service: Key,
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
    /// Where an Ingress, a route or a load balancer sends requests. Unlike `chains`, it is not truncated.
    #[serde(skip)]
    pub targets: Vec<Target>,
    /// The resource of another entry that reports the same failure. `pods` stands for any workload.
    #[serde(skip)]
    pub covered_by: Option<&'static str>,
}

impl Entry {
    pub(super) fn new(key: &Key, summary: impl AsRef<str>, cause: Option<Cause>) -> Self {
        let Key { resource, namespace, name, .. } = key.clone();
        let cause = cause.map(|cause| cause.about(key));
        Self { resource, namespace, name, summary: truncated(summary.as_ref()), cause, ..Self::default() }
    }

    /// Returns the severity of the entry's cause.
    pub fn severity(&self) -> Option<Severity> {
        self.cause.as_ref().map(|cause| cause.problem.severity)
    }

    /// Returns whether the object is a pod or creates pods.
    pub fn is_workload(&self) -> bool {
        kinds::runs_pods(&self.resource)
    }
}

pub(super) fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}
