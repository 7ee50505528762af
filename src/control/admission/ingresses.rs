//! Records when an Ingress of hactl's class first named each of its hosts; see [`crate::ingress_claims`].

use objects::meta;
use serde_json::{Value, json};
use state::{Revision, State};

use super::{Denied, Request};
use crate::ingress_claims::{CLAIMS_ANNOTATION, Claims, OTHER_NAMES, UNRECORDED, claims, recorded};
use crate::{json, network, record};

/// How much of a namespace's Ingresses is read to find its earlier claims.
const MAX_SEARCHED_BYTES: usize = 2 << 20;

pub(super) fn record_claims(request: &mut Request<'_>, root: &State) -> Result<(), Denied> {
    let annotation = if request.subresource.is_empty() {
        annotation(request.object, request.old, root)
    } else {
        request.old.and_then(|old| json::entry(old, "metadata.annotations", CLAIMS_ANNOTATION)).map(str::to_owned)
    };
    match annotation {
        Some(text) => json::set_entry(request.object, "metadata.annotations", CLAIMS_ANNOTATION, text.into()),
        None => json::remove_entry(request.object, "metadata.annotations", CLAIMS_ANNOTATION),
    }
    Ok(())
}

fn annotation(ingress: &Value, old: Option<&Value>, root: &State) -> Option<String> {
    if !network::serves(root, ingress) {
        return None;
    }
    let now = root.revision() + 1;
    // An Ingress of another class has claimed nothing.
    let old = old.filter(|old| network::serves(root, old));
    let initial = old.map_or(now, |old| recorded(old).get(OTHER_NAMES).copied().unwrap_or(UNRECORDED));
    let (before, mut all) = (old.map(claims).unwrap_or_default(), claims(ingress));
    for (name, revision) in &mut all {
        *revision = before.get(name).copied().unwrap_or(now);
    }
    if all.values().any(|revision| *revision == now) {
        inherit(&mut all, now, meta::namespace(ingress), root);
    }
    all.retain(|_, revision| *revision != initial);
    if initial != UNRECORDED {
        all.insert(OTHER_NAMES.to_owned(), initial);
    }
    (!all.is_empty()).then(|| json!(all).to_string())
}

/// Gives new claims the revision of the namespace's earlier ones, so that it keeps a host while it replaces an Ingress.
fn inherit(all: &mut Claims, now: Revision, namespace: &str, root: &State) {
    let (mut earliest, mut bytes) = (Claims::new(), 0);
    for (_, sibling) in root.list(network::GROUP, "ingresses", Some(namespace)) {
        bytes += sibling.body.len();
        if bytes > MAX_SEARCHED_BYTES {
            break;
        }
        let sibling = record::parse(sibling);
        let mut shared = claims(&sibling);
        shared.retain(|name, _| all.get(name) == Some(&now));
        if !shared.is_empty() && network::serves(root, &sibling) {
            for (name, revision) in shared {
                let known = earliest.entry(name).or_insert(now);
                *known = revision.min(*known);
            }
        }
    }
    all.extend(earliest);
}
