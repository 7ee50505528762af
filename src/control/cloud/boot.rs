//! Bootstraps new cloud machines: builds their user data, and decides when the join token in it is valid.
//!
//! **Invariant:** a token admits only machines that the cloud lists, by their names, and each only until it has joined.
//! With `instanceIdentity` the token alone is not enough: the machine must also prove that it is that instance.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;
use objects::typed::text;
use state::{Key, State};

use super::ObservedCloudState;
use super::spec::{CloudClusterSpec, CloudInitInstallFiles};
use crate::CloudSettings;
use crate::cloud_resources::journal;
use crate::cloud_resources::model::{CloudInstancePool, DesiredCloudResource};
use crate::object::header::NodeHeader;
use crate::object::{conditions, record};

/// Placeholder for the join token in user data, because the journal must not store secrets.
pub const TOKEN_PLACEHOLDER: &str = "@token@";

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Returns the user data script that installs hactl and runs `hactl cloud boot` with these flags.
pub fn user_data(cloud: &CloudSettings, spec: &CloudClusterSpec, flags: &[(&str, &str)]) -> String {
    let install = &spec.install;
    let flags = flags.iter().copied().chain(spec.instance_identity.then_some(("instance-identity", "true")));
    let flags = flags.map(|(name, value)| (name.to_owned(), value.to_owned())).chain(cloud.to_pairs());
    let flags = Vec::from_iter(flags.map(|(name, value)| quoted(&format!("--{name}={value}")))).join(" ");
    let [url, sha256, key] = [&install.url, &install.sha256, &install.ssh_key].map(|text| quoted(text));
    format!(
        "#!/bin/sh\nurl={url} sha256={sha256} ssh_key={key} token='{TOKEN_PLACEHOLDER}'\nset -- {flags}\n{}",
        include_str!("../../../deploy/user-data")
    )
}

/// Returns the comma-separated API addresses of the voting masters, which a new machine joins through.
pub(super) fn master_addresses(observed: &ObservedCloudState) -> String {
    Vec::from_iter(observed.members.iter().filter(|member| member.voter).map(|member| member.address.as_str()))
        .join(",")
}

/// Returns whether user data is still usable: it has the current download URL and the address of a current master.
pub(super) fn is_usable(user_data: &str, install: &CloudInitInstallFiles, observed: &ObservedCloudState) -> bool {
    user_data.contains(&quoted(&install.url))
        && observed.members.iter().any(|member| user_data.contains(&member.address))
}

/// The machines that one cloud join token currently admits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedMachines {
    /// Whether the machines join as masters rather than as nodes.
    pub master: bool,
    /// Whether the machines must prove their instance identity.
    pub instance_identity: bool,
    /// Names of the instances that may join.
    pub names: BTreeSet<String>,
}

/// Returns the machines that may join now, keyed by the name of the pool or master machine that the token belongs to.
pub fn admitted_machines(state: &State, observed: &ObservedCloudState) -> BTreeMap<String, AllowedMachines> {
    let mut all = BTreeMap::<_, AllowedMachines>::new();
    let requires_identity = CloudClusterSpec::from_state(state).is_some_and(|spec| spec.instance_identity);
    for (name, (instance, since_ms)) in &observed.instances {
        let master = instance.pool.is_empty();
        let has_joined = if master {
            observed.members.iter().any(|one| one.name == *name && one.voter)
        } else {
            has_reported_status(state, name)
        };
        let owner = if master { name } else { &instance.pool };
        let is_new = !has_joined && !instance.stopping && observed.listed_ms - since_ms < super::JOIN_TIMEOUT_MS;
        if !is_new {
            continue;
        }
        let effect = journal::get(state, owner).filter(journal::JournalEntry::is_wanted);
        let Some(
            DesiredCloudResource::Machine(machine) | DesiredCloudResource::Pool(CloudInstancePool { machine, .. }),
        ) = effect.map(|one| one.resource)
        else {
            continue;
        };
        // Once instance identity is required, tokens that were sufficient on their own stop working.
        if machine.instance_identity || !requires_identity {
            let none = AllowedMachines { master, instance_identity: machine.instance_identity, names: BTreeSet::new() };
            all.entry(owner.clone()).or_insert(none).names.insert(name.clone());
        }
    }
    all
}

/// Returns whether a node has reported its status at least once. Until then it may need to join again, because the
/// response to its join may have been lost. A damaged Node counts as reported, so that its machine is kept.
pub(super) fn has_reported_status(state: &State, node: &str) -> bool {
    let has_reported = |node: Node| {
        let ready = node.status.as_ref().and_then(|status| conditions::find(&status.conditions, "Ready"));
        ready.is_some_and(|ready| text(&ready.reason) != "NodeStatusNeverUpdated")
    };
    let node = state.get(&Key::node(node));
    node.is_some_and(|node| NodeHeader::new(node).is_ready() || record::decode_or_skip(node).is_none_or(has_reported))
}
