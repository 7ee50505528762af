//! Selects what a node is told about the images of one namespace's workloads.
//!
//! **Invariant:** for a spare copy a node gets only Secrets with registry credentials, and only until it has the copy.

use std::collections::BTreeSet;

use control::images::{self, ImageRecord};
use control::object::header::SecretHeader;
use control::object::{quarantine, query};
use state::resource::SECRETS;
use state::{Key, Record, State};

use super::budget::SelectedObjects;

/// Maximum JSON size of the Secrets that a node gets for the copies of one namespace, in bytes.
const MAX_SECRET_BYTES: usize = 1 << 20;
const PULL_SECRET_TYPES: [&str; 2] = ["kubernetes.io/dockerconfigjson", "kubernetes.io/dockercfg"];

/// Adds to a selection of pods the records of their workloads, and those of `copies` with the Secrets for pulling them.
pub fn select(state: &State, namespace: &str, copies: &[(&Key, &Record)], selection: &mut SelectedObjects) {
    let mut pods = Vec::from_iter(selection.objects.iter().filter_map(|key| state.get(key)));
    pods.dedup_by(|one, other| query::controller_of(one) == query::controller_of(other));
    selection.images.extend(pods.into_iter().filter_map(|pod| images::find(state, namespace, pod)).map(|(key, _)| key));

    let mut secrets = BTreeSet::new();
    for &(key, stored) in copies {
        selection.images.insert(key.clone());
        if let Some(incomplete) = ImageRecord::parse(stored).filter(|images| images.holder().is_none()) {
            secrets.extend(incomplete.pull_secrets);
        }
    }
    selection.lookups += copies.len() + secrets.len();

    let mut used_bytes = 0;
    for name in secrets {
        let key = SECRETS.key(namespace, name);
        if let Some(secret) = state.get(&key)
            && PULL_SECRET_TYPES.contains(&SecretHeader::new(secret).secret_type())
            && !quarantine::contains(secret)
            && used_bytes + secret.body.len() <= MAX_SECRET_BYTES
        {
            used_bytes += secret.body.len();
            selection.referenced.insert(key);
        } else {
            selection.watched.insert(key);
        }
    }
}
