//! Prints and parses the rejection by a ResourceQuota. Conditions and Events have no field for its parts.

use std::fmt;

use objects::quota;
use state::{ExceededQuotaLimit, QuotaExceeded};

const EXCEEDED: &str = "exceeded quota: ";
const REQUESTED: &str = ", requested: ";
const USED: &str = ", used: ";
const LIMITED: &str = ", limited: ";

/// A quota violation in Kubernetes' words: `exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2`.
#[derive(Debug, PartialEq, Eq)]
pub struct QuotaMessage {
    /// The name of the ResourceQuota.
    pub quota: String,
    /// This and the following fields are lists such as `cpu=1,pods=2`.
    requested: String,
    used: String,
    limited: String,
}

impl QuotaMessage {
    /// Describes a violation that the state machine has found.
    pub fn new(exceeded: &QuotaExceeded) -> Self {
        let list = |amount: fn(&ExceededQuotaLimit) -> u64| {
            let parts = exceeded.limits.iter();
            let parts = parts.map(|part| format!("{}={}", part.name, quota::quantity(&part.name, amount(part))));
            Vec::from_iter(parts).join(",")
        };
        Self {
            quota: exceeded.quota_name.clone(),
            requested: list(|part| part.requested),
            used: list(|part| part.used),
            limited: list(|part| part.limit),
        }
    }

    /// Finds a violation at the end of a longer message. The lists that a truncated message lacks are empty.
    pub fn find(text: &str) -> Option<Self> {
        let (_, rest) = text.split_once(EXCEEDED)?;
        let (quota, rest) = rest.split_once(REQUESTED)?;
        let (requested, rest) = rest.split_once(USED).unwrap_or((rest, ""));
        let (used, limited) = rest.split_once(LIMITED).unwrap_or((rest, ""));
        Some(Self { quota: quota.into(), requested: requested.into(), used: used.into(), limited: limited.into() })
    }

    /// Returns the first resource whose limit is exceeded, such as `requests.cpu`.
    pub fn first_resource(&self) -> Option<&str> {
        self.requested.split_once('=').map(|(resource, _)| resource)
    }
}

impl fmt::Display for QuotaMessage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { quota, requested, used, limited } = self;
        write!(out, "{EXCEEDED}{quota}{REQUESTED}{requested}{USED}{used}{LIMITED}{limited}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_parsed_as_it_was_printed() {
        let limit = |name: &str| ExceededQuotaLimit { name: name.into(), requested: 1, used: 2, limit: 2 };
        let exceeded = QuotaExceeded { quota_name: "q".into(), limits: vec![limit("pods"), limit("count/pods")] };
        let message = QuotaMessage::new(&exceeded);
        assert_eq!(message.first_resource(), Some("pods"));
        assert_eq!(QuotaMessage::find(&format!("pods \"p\" is forbidden: {message}")), Some(message));
    }

    #[test]
    fn a_truncated_message_still_names_the_resource() {
        let message = QuotaMessage::find("exceeded quota: q, requested: pods=1,cou").expect("a violation");
        assert_eq!((message.quota.as_str(), message.first_resource()), ("q", Some("pods")));
        assert_eq!(QuotaMessage::find("failed quota: q: must specify cpu for: c"), None);
    }
}
