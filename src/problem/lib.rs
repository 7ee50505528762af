//! A problem as a value, which passes unchanged from its detector to the status, `hactl why`, the console and a metric.
//! The model is the health check of Ceph.
//!
//! **Invariant:** programs decide by the code, the subject and the severity. The message and the remedy are for people.

mod code;
pub mod damping;
pub mod disruption;
pub mod node;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::code::Code;

/// Maximum length of a message or a remedy, in bytes. Users and containers can influence both.
pub const MAX_TEXT_BYTES: usize = 1024;

/// How much harm a problem does, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// Nothing is wrong now. Examples are a rollout and an upgrade.
    Notice,
    /// Something needs attention, but has cost neither service nor redundancy.
    Warning,
    /// Something has lost redundancy or capacity.
    Degraded,
    /// An application, a route or the API does not work now.
    Outage,
}

impl Severity {
    /// All severities, in ascending order.
    pub const ALL: [Self; 4] = [Self::Notice, Self::Warning, Self::Degraded, Self::Outage];

    /// Returns the name of the variant, as in JSON and metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Notice => "Notice",
            Self::Warning => "Warning",
            Self::Degraded => "Degraded",
            Self::Outage => "Outage",
        }
    }
}

/// What has a problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subject {
    /// `Cluster`, `Master`, or the kind of an API object, such as `Node` or `Deployment`.
    pub kind: String,
    /// Empty unless the subject is a namespaced object.
    pub namespace: String,
    /// Empty for the cluster.
    pub name: String,
}

impl Subject {
    /// Returns the cluster as a whole.
    pub fn cluster() -> Self {
        Self::object("Cluster", "", "")
    }

    /// Returns the master `name`.
    pub fn master(name: &str) -> Self {
        Self::object("Master", "", name)
    }

    /// Returns the node `name`.
    pub fn node(name: &str) -> Self {
        Self::object("Node", "", name)
    }

    /// Returns an API object. `namespace` is empty if its kind is cluster-scoped.
    pub fn object(kind: &str, namespace: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Returns the name of the machine if the subject is a master or a node. Both roles of a machine have one name.
    pub fn machine(&self) -> Option<&str> {
        matches!(self.kind.as_str(), "Master" | "Node").then_some(&self.name)
    }

    /// Returns whether the subject is a namespaced object. Any tenant can give one a problem, so no operation on the
    /// cluster may wait for it.
    pub fn is_application(&self) -> bool {
        !self.namespace.is_empty()
    }
}

/// Formats the subject as `cluster`, `node n1` or `deployment shop/web`.
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.to_lowercase();
        match (self.namespace.as_str(), self.name.as_str()) {
            (_, "") => write!(f, "{kind}"),
            ("", name) => write!(f, "{kind} {name}"),
            (namespace, name) => write!(f, "{kind} {namespace}/{name}"),
        }
    }
}

/// One thing that is wrong. Its JSON form is part of the API, so fields are only ever added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The stable name of the cause.
    pub code: Code,
    /// What has the problem.
    pub subject: Subject,
    /// How much harm it does.
    pub severity: Severity,
    /// When it began or was first observed, in Unix seconds; `None` if that is unknown.
    pub since: Option<i64>,
    /// What is wrong: a sentence without a final period, which need not name the subject. It may begin in lower case,
    /// as an error does; the command line and the console capitalize it where it begins a line.
    pub message: String,
    /// What to do: an imperative sentence without a final period, with commands in backticks. Only a notice may have
    /// an empty one.
    pub remedy: String,
    /// The problems that this one causes. They have no consequences of their own.
    #[serde(default)]
    pub consequences: Vec<Problem>,
}

impl Problem {
    /// Returns a problem of the cluster with the usual severity of `code`. Texts are cut to [`MAX_TEXT_BYTES`].
    pub fn new(code: Code, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            code,
            subject: Subject::cluster(),
            severity: code.severity(),
            since: None,
            message: truncate(message.into(), MAX_TEXT_BYTES),
            remedy: truncate(remedy.into(), MAX_TEXT_BYTES),
            consequences: Vec::new(),
        }
    }

    /// Sets the subject.
    #[must_use]
    pub fn about(self, subject: Subject) -> Self {
        Self { subject, ..self }
    }

    /// Replaces the usual severity of the code.
    #[must_use]
    pub fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    /// Sets the time at which the problem began, in Unix seconds.
    #[must_use]
    pub fn since(self, unix_seconds: i64) -> Self {
        Self { since: Some(unix_seconds), ..self }
    }

    /// Iterates over this problem and then its consequences.
    pub fn flatten(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.consequences)
    }
}

/// Formats the message and the remedy as one line, for an error, a log or a condition.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.remedy.as_str() {
            "" => f.write_str(&self.message),
            remedy => write!(f, "{}. {remedy}", self.message),
        }
    }
}

/// Cuts `text` to at most `max_bytes`, at the boundary of a character, and frees the rest.
pub fn truncate(mut text: String, max_bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(max_bytes));
    text.shrink_to(max_bytes);
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_json_form_is_stable_and_accepts_the_code_of_a_newer_build() {
        let problem = Problem::new(Code::DiskFull, "The disk is full", "Free space").about(Subject::node("a")).since(7);
        let mut json = json!({
            "code": "DiskFull", "subject": {"kind": "Node", "namespace": "", "name": "a"}, "severity": "Degraded",
            "since": 7, "message": "The disk is full", "remedy": "Free space", "consequences": [],
        });
        assert_eq!(json!(problem), json);

        json["code"] = json!("DiskOnFire");
        assert_eq!(serde_json::from_value::<Problem>(json).unwrap(), Problem { code: Code::Unknown, ..problem });
    }

    #[test]
    fn long_texts_are_cut_between_characters() {
        let problem = Problem::new(Code::DiskFull, "€".repeat(1000), "€".repeat(1000));
        assert_eq!([problem.message.len(), problem.remedy.len()], [1023; 2]);
    }
}
