//! How a new machine comes into the cluster: its user data, and when the token in that holds.
//!
//! **Invariant:** a token admits only machines that the cloud lists, by their names, and each only until it has joined.
//! With `instanceIdentity` it admits none by itself: the machine must also prove that it is that instance.

use std::collections::{BTreeMap, BTreeSet};

use state::{Key, State};

use super::model::{Pool, Resource};
use super::spec::{Install, Spec};
use super::{Seen, Settings, journal};
use crate::{emit, json, record};

/// Stands for the secret in the journal, which holds none.
pub const TOKEN: &str = "@token@";

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Installs hactl and runs `hactl cloud boot` with these flags.
pub fn user_data(cloud: &Settings, spec: &Spec, flags: &[(&str, &str)]) -> String {
    let install = &spec.install;
    let flags = flags.iter().copied().chain(spec.instance_identity.then_some(("instance-identity", "true")));
    let flags = flags.map(|(name, value)| (name.to_owned(), value.to_owned())).chain(cloud.named());
    let flags = Vec::from_iter(flags.map(|(name, value)| quoted(&format!("--{name}={value}")))).join(" ");
    let [url, sha256, key] = [&install.url, &install.sha256, &install.ssh_key].map(|text| quoted(text));
    format!(
        "#!/bin/sh\nurl={url} sha256={sha256} ssh_key={key} token='{TOKEN}'\nset -- {flags}\n{}",
        include_str!("../../../deploy/user-data")
    )
}

/// Where a new machine finds the masters.
pub(super) fn masters(seen: &Seen) -> String {
    Vec::from_iter(seen.members.iter().filter(|member| member.voter).map(|member| member.address.as_str())).join(",")
}

/// Whether this user data fetches the program where it is now, and knows one of the present masters.
pub(super) fn leads_in(user_data: &str, install: &Install, seen: &Seen) -> bool {
    user_data.contains(&quoted(&install.url)) && seen.members.iter().any(|member| user_data.contains(&member.address))
}

/// Whom one token admits now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Awaited {
    pub master: bool,
    /// The machines must prove their identity.
    pub instance_identity: bool,
    pub names: BTreeSet<String>,
}

/// By the pool or machine whose token it is.
pub fn awaited(root: &State, seen: &Seen) -> BTreeMap<String, Awaited> {
    let mut all = BTreeMap::<_, Awaited>::new();
    let requires_identity = Spec::of(root).is_some_and(|spec| spec.instance_identity);
    for (name, (instance, since_ms)) in &seen.instances {
        let master = instance.pool.is_empty();
        let has_joined =
            if master { seen.members.iter().any(|one| one.name == *name && one.voter) } else { has_spoken(root, name) };
        let owner = if master { name } else { &instance.pool };
        let is_new = !has_joined && !instance.stopping && seen.listed_ms - since_ms < super::JOINS_WITHIN_MS;
        let effect = is_new.then(|| journal::get(root, owner)).flatten().filter(journal::Effect::is_wanted);
        let Some(Resource::Machine(machine) | Resource::Pool(Pool { machine, .. })) = effect.map(|one| one.resource)
        else {
            continue;
        };
        // This retires the tokens that were sufficient by themselves.
        if machine.instance_identity || !requires_identity {
            let none = Awaited { master, instance_identity: machine.instance_identity, names: BTreeSet::new() };
            all.entry(owner.clone()).or_insert(none).names.insert(name.clone());
        }
    }
    all
}

/// Until then the answer to its join may have been lost.
pub(super) fn has_spoken(root: &State, node: &str) -> bool {
    root.get(&Key::node(node)).is_some_and(|node| {
        emit::is_ready(node)
            || json::condition(&record::parse(node), "Ready")
                .is_some_and(|ready| ready["reason"] != "NodeStatusNeverUpdated")
    })
}
