//! The names that an Ingress, a Gateway or a route claims, each with the revision since which its namespace has.
//!
//! The creation time of an object cannot order claims, because an old object can be edited to name a new host.
//! Admission therefore records the revisions in the hidden annotation [`private::CLAIMS`] and discards what a client
//! writes there. A route can also become hactl's, or cease to be, through its Gateway, so the leader updates the record
//! together with the status. [`super::hosts`] gives each name to the namespace with the earliest claim.
//!
//! **Invariant:** an Ingress's claim without a recorded revision precedes all others, so that handing its class to
//! hactl removes no routes. That of another kind follows all others.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use k8s_openapi::api::networking::v1::Ingress;
use objects::typed::{self, text};
use serde_json::{Value, json};
use state::resource::INGRESSES;
use state::{Key, Record, Resource, Revision, State};

use super::gateway::cache::Cache;
use super::gateway::{self, listeners, route};
use super::ingress::names;
use crate::object::{json, private, record};

/// The resources whose objects claim names.
pub const RESOURCES: [Resource<'static>; 5] =
    [INGRESSES, gateway::GATEWAYS, gateway::HTTP_ROUTES, gateway::GRPC_ROUTES, gateway::TLS_ROUTES];
/// Annotation that lists the namespaces, separated by commas, that may also use the hosts of this object; `*` means
/// all.
pub const SHARE_ANNOTATION: &str = "hactl.io/share-hosts-with";
/// The revision of an Ingress's claim that was made before its class became hactl's.
pub const UNRECORDED: Revision = 0;
/// The revision of a claim that the leader has yet to record.
pub(super) const PENDING: Revision = Revision::MAX;
/// The key in an Ingress's record of the names that it has had from the start.
const OTHER_NAMES: &str = "*";
/// Maximum total size of the objects of one resource that are read to find a namespace's earlier claims, in bytes.
const MAX_SEARCHED_BYTES: usize = 2 << 20;
/// The number of labels of a domain whose wildcard claims hosts at any depth. With fewer, `*.com` would keep all other
/// namespaces from adding a site. The maximum limits the lookups for each claim.
pub(super) const DEEP_WILDCARD_LABELS: RangeInclusive<usize> = 2..=10;

/// Maps each name that an object claims to the revision at which it was claimed.
pub type Claims = BTreeMap<String, Revision>;

/// Returns the names that a host name of Gateway API claims. Its wildcard covers one label like that of an Ingress,
/// and under the name `**.DOMAIN` any number of them, unless the domain is top-level or extremely deep.
pub fn host_names(host: &str) -> impl Iterator<Item = String> + use<> {
    let name = if host.is_empty() { None } else { Some(host.to_owned()) };
    let is_deep = host.starts_with("*.") && DEEP_WILDCARD_LABELS.contains(&host.matches('.').count());
    let deep_name = if is_deep { Some(format!("*{host}")) } else { None };
    name.into_iter().chain(deep_name)
}

/// Returns all claims of an Ingress.
pub fn of_ingress(ingress: &Ingress) -> Claims {
    let recorded = ingress_record(ingress);
    with_revisions(names::all(ingress), &recorded, recorded.get(OTHER_NAMES).copied().unwrap_or(UNRECORDED))
}

/// Returns the claims of a Gateway or a route that is or will be stored at `key`. One of another implementation has
/// none. While its Gateway or class is missing, an object keeps its claims, so that those can be replaced.
pub fn of_gateway_api(state: &State, cache: &Cache, key: &Key, object: &Value) -> Claims {
    let recorded = state.get(key).map(|stored| hidden_record(stored)).unwrap_or_default();
    let is_gateway = key.resource == gateway::GATEWAYS.name;
    let hosts = if is_gateway { listeners::hostnames(object) } else { route::hostnames(object) };
    if hosts.is_empty() {
        return Claims::new();
    }

    let is_claimant = if is_gateway {
        gateway::is_builtin_gateway(state, object) || (!recorded.is_empty() && lacks_class(state, object))
    } else {
        route::is_builtin(state, cache, object) || (!recorded.is_empty() && lacks_parent(state, cache, object))
    };
    if !is_claimant {
        return Claims::new();
    }
    with_revisions(hosts.iter().flat_map(|host| host_names(host)), &recorded, PENDING)
}

fn lacks_class(state: &State, object: &Value) -> bool {
    state.get(&gateway::CLASSES.key("", gateway::class_name(object))).is_none()
}

fn lacks_parent(state: &State, cache: &Cache, object: &Value) -> bool {
    route::parents(object).iter().any(|key| {
        let parent = cache.object(state, key);
        parent.is_null() || lacks_class(state, &parent)
    })
}

fn with_revisions(names: impl IntoIterator<Item = String>, recorded: &Claims, default: Revision) -> Claims {
    let claim = |name: String| {
        let revision = recorded.get(&name).copied().unwrap_or(default);
        (name, revision)
    };
    names.into_iter().map(claim).collect()
}

/// An annotation that cannot be parsed records nothing.
fn parse(annotation: Option<&str>) -> Claims {
    serde_json::from_str(annotation.unwrap_or_default()).unwrap_or_default()
}

fn ingress_record(ingress: &Ingress) -> Claims {
    parse(typed::annotation(&ingress.metadata, private::CLAIMS))
}

fn hidden_record(stored: &Record) -> Claims {
    parse(private::hidden(stored, private::CLAIMS).as_deref())
}

/// Returns the record for an Ingress that replaces `old`.
pub fn record_for_ingress(state: &State, ingress: &Ingress, old: Option<&Ingress>) -> Claims {
    if !super::has_builtin_class(state, ingress) {
        return Claims::new();
    }

    // An Ingress of another class has claimed nothing.
    let old = old.filter(|old| super::is_builtin_ingress(state, old));
    let mut all = with_revisions(names::all(ingress), &old.map(of_ingress).unwrap_or_default(), PENDING);
    date_pending(&mut all, text(&ingress.metadata.namespace), state);

    let initial = match old {
        Some(old) => ingress_record(old).get(OTHER_NAMES).copied().unwrap_or(UNRECORDED),
        None => state.revision() + 1,
    };
    all.retain(|_, revision| *revision != initial);
    if initial != UNRECORDED {
        all.insert(OTHER_NAMES.to_owned(), initial);
    }
    all
}

/// Returns the record for a Gateway or a route that is written to `key`.
pub fn record_for_gateway_api(state: &State, key: &Key, object: &Value) -> Claims {
    let mut all = of_gateway_api(state, &Cache::default(), key, object);
    date_pending(&mut all, &key.namespace, state);
    all
}

/// Replaces the record of an object. An empty one is removed.
pub fn set_record(object: &mut Value, claims: &Claims) {
    if !claims.is_empty() {
        json::set_entry(object, "metadata.annotations", private::CLAIMS, json!(claims).to_string().into());
    } else if json::entry(object, "metadata.annotations", private::CLAIMS).is_some() {
        json::remove_entry(object, "metadata.annotations", private::CLAIMS);
    }
}

/// Moves the `overtaken` claims in the record of `object` behind all that have been granted.
pub fn postpone(object: &mut Value, overtaken: &Claims, state: &State) {
    let mut recorded = parse(json::entry(object, "metadata.annotations", private::CLAIMS));
    if recorded.is_empty() {
        return;
    }
    for (name, granted) in overtaken {
        recorded.insert(name.clone(), state.revision().max(*granted).saturating_add(1));
    }
    set_record(object, &recorded);
}

/// Gives new claims the next revision, or that of the namespace's earlier claim of the same name. A namespace thus
/// keeps a host while it replaces an object, also with one of another kind.
fn date_pending(all: &mut Claims, namespace: &str, state: &State) {
    let pending = all.iter().filter(|(_, revision)| **revision == PENDING);
    let mut earliest = Claims::from_iter(pending.map(|(name, _)| (name.clone(), state.revision() + 1)));
    if earliest.is_empty() {
        return;
    }

    for resource in RESOURCES {
        let mut bytes = 0;
        for (key, sibling) in state.list(resource, Some(namespace)) {
            bytes += sibling.body.len();
            if bytes > MAX_SEARCHED_BYTES {
                break;
            }
            for (name, revision) in stored_claims(state, key, sibling) {
                earliest.entry(name).and_modify(|known| *known = revision.min(*known));
            }
        }
    }
    all.extend(earliest);
}

fn stored_claims(state: &State, key: &Key, stored: &Record) -> Claims {
    if key.group == gateway::GROUP {
        return hidden_record(stored);
    }
    match record::decode_or_skip::<Ingress>(stored) {
        Some(ingress) if super::is_builtin_ingress(state, &ingress) => of_ingress(&ingress),
        // A damaged Ingress serves no host, so it has no claim to pass on.
        _ => Claims::new(),
    }
}
