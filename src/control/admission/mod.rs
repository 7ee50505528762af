//! What is added to an object, or refused, before it is written: one ordered table of pure functions.
//!
//! A row sees one object and the root; it neither writes nor waits. Rules that must hold at the very moment of writing
//! (unique claims, living namespaces) are checked again by `apply`; a row here chooses or explains.
//!
//! **Invariant:** admitting an admitted object again changes nothing.

mod certificates;
mod classes;
mod ingresses;
mod limits;
mod namespaces;
pub mod nodes;
mod pods;
mod podsecurity;
mod priorities;
mod quotas;
mod runtimes;
mod services;
mod storage;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use objects::{FieldError, Kind};
use serde_json::Value;
use state::State;

use crate::Settings;
use crate::authz::User;

pub(crate) use classes::default_storage_class;
pub use quotas::wording as exceeded;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
}

/// One write. For a Delete, `object` is what is to be deleted.
pub struct Request<'a> {
    pub kind: &'a Kind,
    /// `status`, `scale`; empty for the object itself.
    pub subresource: &'a str,
    pub operation: Operation,
    pub object: &'a mut Value,
    pub old: Option<&'a Value>,
    pub user: &'a User,
    pub now: Timestamp,
    pub seed: u64,
    pub settings: &'a Settings,
}

/// Why a write is refused.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Denied {
    /// 403: the message behind `<resource> "<name>" is forbidden: `.
    #[error("{0}")]
    Forbidden(String),
    /// 422.
    #[error("{}", objects::aggregate(.0))]
    Invalid(Vec<FieldError>),
    /// 404: there is no namespace of this name.
    #[error("namespaces {0:?} not found")]
    NoNamespace(String),
    /// 403, with a cause of its own: the namespace of this name is being deleted.
    #[error("unable to create new content in namespace {0} because it is being terminated")]
    Terminating(String),
}

/// What is said of a write, whether it is refused or not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remarks {
    /// For whoever writes, if it is not refused.
    pub warnings: Vec<String>,
    /// For the audit log: annotations of its Event.
    pub notes: Vec<(&'static str, String)>,
}

type Mutate = fn(&mut Request<'_>, &State) -> Result<(), Denied>;
type Validate = fn(&Request<'_>, &State) -> Result<(), Denied>;

/// One rule.
struct Row {
    name: &'static str,
    /// The (group, resource) it is for; none means all.
    resources: &'static [(&'static str, &'static str)],
    operations: &'static [Operation],
    rule: Rule,
}

enum Rule {
    Mutate(Mutate),
    Validate(Validate),
}

use Operation::{Create, Delete, Update};

/// In the order they run, which is that of Kubernetes' plugins; all that mutate run before any that validates.
static ROWS: &[Row] = &[
    Row { name: "namespace lifecycle", resources: &[], operations: &[Create], rule: Rule::Mutate(namespaces::lives) },
    Row {
        name: "namespace identity",
        resources: &[("", "namespaces")],
        operations: &[Create, Update],
        rule: Rule::Mutate(namespaces::identity),
    },
    Row { name: "limit defaults", resources: &[PODS], operations: &[Create], rule: Rule::Mutate(limits::default) },
    Row {
        name: "service account",
        resources: &[PODS],
        operations: &[Create],
        rule: Rule::Mutate(pods::service_account),
    },
    Row { name: "priority", resources: &[PODS], operations: &[Create, Update], rule: Rule::Mutate(priorities::of_pod) },
    Row {
        name: "default tolerations",
        resources: &[PODS],
        operations: &[Create],
        rule: Rule::Mutate(pods::default_tolerations),
    },
    Row {
        name: "default storage class",
        resources: &[CLAIMS],
        operations: &[Create],
        rule: Rule::Mutate(classes::of_storage),
    },
    Row {
        name: "storage protection",
        resources: &[CLAIMS, ("", "persistentvolumes")],
        operations: &[Create],
        rule: Rule::Mutate(storage::protect),
    },
    Row {
        name: "at most once",
        resources: &[PODS],
        operations: &[Create, Update],
        rule: Rule::Mutate(pods::at_most_once),
    },
    Row { name: "runtime class", resources: &[PODS], operations: &[Create], rule: Rule::Mutate(runtimes::of_pod) },
    Row {
        name: "default ingress class",
        resources: &[("networking.k8s.io", "ingresses")],
        operations: &[Create],
        rule: Rule::Mutate(classes::of_ingress),
    },
    Row {
        name: "ingress claims",
        resources: &[("networking.k8s.io", "ingresses")],
        operations: &[Create, Update],
        rule: Rule::Mutate(ingresses::record_claims),
    },
    Row {
        name: "service addresses",
        resources: &[("", "services")],
        operations: &[Create, Update],
        rule: Rule::Mutate(services::allocate),
    },
    Row {
        name: "certificate conditions",
        resources: &[CERTIFICATE_REQUESTS],
        operations: &[Update],
        rule: Rule::Mutate(certificates::date_conditions),
    },
    Row {
        name: "namespace protection",
        resources: &[("", "namespaces")],
        operations: &[Delete],
        rule: Rule::Validate(namespaces::protect),
    },
    Row {
        name: "limits",
        resources: &[PODS, CLAIMS],
        operations: &[Create, Update],
        rule: Rule::Validate(limits::judge),
    },
    Row {
        name: "node restriction",
        resources: &[],
        operations: &[Create, Update, Delete],
        rule: Rule::Validate(nodes::restrict),
    },
    Row {
        name: "pod security labels",
        resources: &[("", "namespaces")],
        operations: &[Create, Update],
        rule: Rule::Validate(podsecurity::labels),
    },
    Row {
        name: "pod security",
        resources: &[PODS],
        operations: &[Create, Update],
        rule: Rule::Validate(podsecurity::enforce),
    },
    Row {
        name: "default priority",
        resources: &[("scheduling.k8s.io", "priorityclasses")],
        operations: &[Create, Update],
        rule: Rule::Validate(priorities::one_default),
    },
    Row {
        name: "external addresses",
        resources: &[("", "services")],
        operations: &[Create, Update],
        rule: Rule::Validate(services::external_ips),
    },
    Row { name: "claim resize", resources: &[CLAIMS], operations: &[Update], rule: Rule::Validate(storage::resize) },
    Row { name: "claims in use", resources: &[PODS], operations: &[Create], rule: Rule::Validate(storage::judge) },
    Row { name: "overhead", resources: &[PODS], operations: &[Create], rule: Rule::Validate(runtimes::judge) },
    Row {
        name: "certificate subject",
        resources: &[CERTIFICATE_REQUESTS],
        operations: &[Create],
        rule: Rule::Validate(certificates::restrict_subject),
    },
    Row { name: "quota", resources: &[PODS], operations: &[Create], rule: Rule::Validate(quotas::constrain) },
];

const PODS: (&str, &str) = ("", "pods");
const CLAIMS: (&str, &str) = ("", "persistentvolumeclaims");
const CERTIFICATE_REQUESTS: (&str, &str) = (crate::certificates::GROUP, crate::certificates::REQUESTS);

impl Row {
    fn is_for(&self, request: &Request<'_>) -> bool {
        self.operations.contains(&request.operation)
            && (self.resources.is_empty() || self.resources.contains(&(request.kind.group, request.kind.plural)))
    }
}

/// Completes the object. Default it before and after.
///
/// # Errors
/// What forbids the write, or cannot be completed.
pub fn mutate(request: &mut Request<'_>, root: &State) -> Result<(), Denied> {
    for row in ROWS {
        if let (true, Rule::Mutate(rule)) = (row.is_for(request), &row.rule) {
            rule(request, root)?;
        }
    }
    Ok(())
}

/// Judges the completed object.
///
/// # Errors
/// What forbids the write.
pub fn validate(request: &Request<'_>, root: &State) -> Result<(), Denied> {
    for row in ROWS {
        if let (true, Rule::Validate(rule)) = (row.is_for(request), &row.rule) {
            rule(request, root)?;
        }
    }
    Ok(())
}

/// What is to be said of the completed object.
pub fn remarks(request: &Request<'_>, root: &State) -> Remarks {
    podsecurity::remarks(request, root)
}

/// The names of the rules, in order, for documentation and metrics.
pub fn rules() -> impl Iterator<Item = &'static str> {
    ROWS.iter().map(|row| row.name)
}
