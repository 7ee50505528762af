//! Views of the parts of Gateways, routes and ReferenceGrants as they are written, valid or not, for code that explains
//! them. A field that is absent or has the wrong type is empty.

use serde_json::Value;

use crate::object::conditions::ConditionStatus;
use crate::object::json::{at, int, items, text, time_ms};

/// An entry of `parentRefs`, `backendRefs` or `certificateRefs`.
#[derive(Clone, Copy, PartialEq)]
pub struct Reference<'a>(&'a Value);

impl<'a> Reference<'a> {
    /// Returns the kind of the target, which is empty for the default kind of the list.
    pub fn kind(self) -> &'a str {
        text(self.0, "kind")
    }

    /// Returns the namespace of the target, or `None` for that of the referring object.
    pub fn namespace(self) -> Option<&'a str> {
        at(self.0, "namespace").as_str()
    }

    /// Returns the name of the target.
    pub fn name(self) -> &'a str {
        text(self.0, "name")
    }

    /// Returns the listener that a parent reference names, which is empty for all.
    pub fn section_name(self) -> &'a str {
        text(self.0, "sectionName")
    }

    /// Returns the port number of the target.
    pub fn port(self) -> Option<i64> {
        int(self.0, "port")
    }

    /// Returns the weight of a backend reference, if it states one.
    pub fn weight(self) -> Option<i64> {
        int(self.0, "weight")
    }

    /// Returns whether a backend reference names a Service.
    pub fn is_service(self) -> bool {
        text(self.0, "group").is_empty() && matches!(self.kind(), "" | "Service")
    }

    /// Returns whether two parent references name the same listeners, provided that their namespaces are equal.
    pub fn names_same_listeners(self, other: Reference<'_>) -> bool {
        ["name", "sectionName", "port"].into_iter().all(|field| self.0[field] == other.0[field])
    }
}

/// The `tls` of a listener.
#[derive(Clone, Copy)]
pub struct Tls<'a>(pub(super) &'a Value);

impl<'a> Tls<'a> {
    /// Returns whether the backends terminate TLS, so that the listener needs no certificate.
    pub fn is_passthrough(self) -> bool {
        text(self.0, "mode") == "Passthrough"
    }

    /// Iterates over the references to certificates.
    pub fn certificates(self) -> impl Iterator<Item = Reference<'a>> {
        items(self.0, "certificateRefs").iter().map(Reference)
    }
}

/// A route of any kind.
#[derive(Clone, Copy)]
pub struct Route<'a>(pub &'a Value);

impl<'a> Route<'a> {
    /// Returns the number of entries in `spec.hostnames`. A route without any accepts all hosts.
    pub fn hostname_count(self) -> usize {
        items(self.0, "spec.hostnames").len()
    }

    /// Iterates over the host names and wildcards.
    pub fn hostnames(self) -> impl Iterator<Item = &'a str> {
        items(self.0, "spec.hostnames").iter().filter_map(Value::as_str)
    }

    /// Iterates over the references to parents.
    pub fn parents(self) -> impl Iterator<Item = Reference<'a>> + Clone {
        items(self.0, "spec.parentRefs").iter().map(Reference)
    }

    /// Iterates over the rules.
    pub fn rules(self) -> impl Iterator<Item = Rule<'a>> {
        items(self.0, "spec.rules").iter().map(Rule)
    }

    /// Iterates over the parents for which a controller has reported, each with its status.
    pub fn parent_statuses(self) -> impl Iterator<Item = (Reference<'a>, Status<'a>)> {
        items(self.0, "status.parents").iter().map(|status| (Reference(at(status, "parentRef")), Status(status)))
    }
}

/// A rule of a route.
#[derive(Clone, Copy)]
pub struct Rule<'a>(&'a Value);

impl<'a> Rule<'a> {
    /// Returns the path of the rule's first match.
    pub fn first_path(self) -> &'a str {
        items(self.0, "matches").first().map_or("", |first| text(first, "path.value"))
    }

    /// Iterates over the references to backends.
    pub fn backends(self) -> impl Iterator<Item = Reference<'a>> {
        items(self.0, "backendRefs").iter().map(Reference)
    }
}

/// A Gateway. [`listeners::declared`](super::listeners::declared) reads its `spec.listeners`.
#[derive(Clone, Copy)]
pub struct Gateway<'a>(pub &'a Value);

impl<'a> Gateway<'a> {
    /// Returns the status of the Gateway as a whole.
    pub fn status(self) -> Status<'a> {
        Status(at(self.0, "status"))
    }

    /// Iterates over the names of the listeners for which a controller has reported, each with its status.
    pub fn listener_statuses(self) -> impl Iterator<Item = (&'a str, Status<'a>)> {
        items(self.0, "status.listeners").iter().map(|status| (text(status, "name"), Status(status)))
    }

    /// Returns the first address in the status.
    pub fn first_address(self) -> Option<&'a str> {
        at(items(self.0, "status.addresses").first()?, "value").as_str()
    }
}

/// The status of a Gateway, of one of its listeners, or of a route for one parent.
#[derive(Clone, Copy)]
pub struct Status<'a>(&'a Value);

impl<'a> Status<'a> {
    /// Iterates over the conditions.
    pub fn conditions(self) -> impl Iterator<Item = Condition<'a>> {
        items(self.0, "conditions").iter().map(Condition)
    }
}

/// A condition of a [`Status`].
#[derive(Clone, Copy)]
pub struct Condition<'a>(&'a Value);

impl<'a> Condition<'a> {
    /// Returns the condition's `type`.
    pub fn kind(self) -> &'a str {
        text(self.0, "type")
    }

    /// Returns the condition's status, or `None` if it is not valid.
    pub fn status(self) -> Option<ConditionStatus> {
        ConditionStatus::parse(text(self.0, "status"))
    }

    /// Returns the condition's machine-readable reason.
    pub fn reason(self) -> &'a str {
        text(self.0, "reason")
    }

    /// Returns the condition's human-readable message.
    pub fn message(self) -> &'a str {
        text(self.0, "message")
    }

    /// Returns the generation of the object to which the condition refers.
    pub fn observed_generation(self) -> Option<i64> {
        int(self.0, "observedGeneration")
    }

    /// Returns the condition's `lastTransitionTime`, in milliseconds since the Unix epoch.
    pub fn since_ms(self) -> Option<i64> {
        time_ms(self.0, "lastTransitionTime")
    }
}

/// Iterates over the namespaces from which a ReferenceGrant allows references.
pub fn granted_namespaces(grant: &Value) -> impl Iterator<Item = &str> {
    items(grant, "spec.from").iter().map(|source| text(source, "namespace"))
}
