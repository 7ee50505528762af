//! Host names as Gateway API matches them: `*.example.com` stands for one or more labels, and the empty name for any
//! host. In an Ingress, a wildcard stands for exactly one label.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Who may serve a claimed host name or wildcard, as the masters have decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The namespaces whose claims of the name are granted.
    pub namespaces: BTreeSet<String>,
    /// The Gateways (`NAMESPACE/NAME`) that have routes for the name, each with the namespaces that may serve it there
    /// because a listener for the name admits them.
    pub gateways: BTreeMap<String, BTreeSet<String>>,
}

/// Returns whether every host that matches `inner` also matches `outer`. Both are in lower case.
pub fn covers(outer: &str, inner: &str) -> bool {
    match outer.strip_prefix('*') {
        Some(suffix) => inner.len() > suffix.len() && inner.ends_with(suffix),
        None => outer.is_empty() || outer == inner,
    }
}

/// Returns the name for the hosts that match both names, if there are any.
pub fn intersect<'a>(left: &'a str, right: &'a str) -> Option<&'a str> {
    if covers(left, right) { Some(right) } else { covers(right, left).then_some(left) }
}

#[test]
fn a_wildcard_stands_for_at_least_one_label() {
    for (left, right, expected) in [
        ("*.test", "a.b.test", Some("a.b.test")),
        ("*.test", "*.b.test", Some("*.b.test")),
        ("*.test", "*.test", Some("*.test")),
        ("", "*.test", Some("*.test")),
        ("*.b.test", "b.test", None),
        ("*.b.test", "ab.test", None),
    ] {
        assert_eq!(intersect(left, right), expected);
        assert_eq!(intersect(right, left), expected);
    }
}
