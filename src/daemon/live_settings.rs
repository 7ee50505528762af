//! Follows the cluster's settings while the machine runs.
//!
//! ```text
//!   own master, or else the node's session ─▶ merge with the machine's values ─┬─▶ the kubelet's policy
//!                                                                              ├─▶ the report for `hactl settings`
//!                                                                              └─▶ a problem, if a value is ignored
//! ```
//!
//! **Invariant:** a default of the cluster never stops a machine. One that does not fit it is left out and reported.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use kubelet::{Host, HostStats, LinuxHost, NodePolicy};
use problem::{Code, Problem};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use rpc::pb::{self, setting_report::Source};
use tokio::sync::watch;

use crate::config::node_policy;
use crate::error::{ErrorContextExt, Result};
use crate::installation::Installation;
use crate::setting;
use crate::settings::{ClusterSettings, ResolvedSettings, Scope, SettingDefinition, SettingFlags, definitions, find};

/// Interval at which the settings file is read again while a value is ignored.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const TOO_LARGE: &str = "the cluster's default leaves nothing for pods on this machine";
const CONFLICTING: &str = "the cluster's defaults conflict with this machine's own settings";

/// The settings that this machine has in effect. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    entries: watch::Sender<Vec<pb::SettingReport>>,
    master: Registry<master::Check>,
}

impl Report {
    /// Returns one entry for each setting that applies to the machine's roles.
    pub fn current(&self) -> Vec<pb::SettingReport> {
        let problems = self.master.current();
        let mut entries = self.entries.borrow().clone();
        for entry in &mut entries {
            if let Some(problem) = problems.about(&entry.name).next() {
                entry.failure.clone_from(&problem.message);
            }
        }
        entries
    }
}

/// What decides, besides the cluster's settings, which values a process uses.
struct Machine {
    started: ResolvedSettings,
    is_master: bool,
    is_node: bool,
    stats: HostStats,
}

impl Machine {
    /// Returns the kubelet's policy and the report in a cluster with these settings.
    fn evaluate(&self, cluster: &ClusterSettings) -> (NodePolicy, Vec<pb::SettingReport>) {
        let too_large = self.too_large(cluster);
        let mut texts = cluster.texts().clone();
        texts.retain(|name, _| !too_large.contains(&name.as_str()));
        let merged = self.started.with_cluster(ClusterSettings::from_stored(&texts));
        let desired = merged.as_ref().unwrap_or(&self.started);

        let mut entries = Vec::new();
        for setting in definitions().iter().filter(|setting| self.uses(setting)) {
            let wanted = cluster.texts().get(setting.name).map(String::as_str);
            let (value, source) = match setting.scope {
                Scope::Cluster if !setting.needs_restart => (wanted, Source::Cluster),
                _ => value_of(desired, setting),
            };

            let mut entry = pb::SettingReport { name: setting.name.to_owned(), ..Default::default() };
            if source == Source::Machine {
                entry.origin.extend(desired.own_value(setting).map(|(_, origin)| origin));
            } else if !setting.is_same(value, wanted) {
                entry.failure.push_str(if too_large.contains(&setting.name) { TOO_LARGE } else { CONFLICTING });
            }

            let at_start = self.started.text(setting);
            entry.restart_pending = setting.needs_restart && !setting.is_same(at_start, value);
            let in_effect = if entry.restart_pending { at_start } else { value };
            entry.value.extend(in_effect.or(setting.default));
            entry.set_source(if in_effect.is_some() { source } else { Source::Default });
            entries.push(entry);
        }
        (node_policy(desired), entries)
    }

    fn uses(&self, setting: &SettingDefinition) -> bool {
        if setting.scope == Scope::Cluster || setting.section == setting!(listen_api).section {
            return self.is_master || is_used_by_nodes(setting);
        }
        self.is_node || setting.section != setting!(max_pods).section
    }

    /// Returns the names of the cluster's defaults that reserve all of this machine's CPU or memory.
    fn too_large(&self, cluster: &ClusterSettings) -> Vec<&'static str> {
        let cpu_millis = self.started.node_cpu.unwrap_or(self.stats.cores * 1000);
        let memory_bytes = self.started.node_memory.unwrap_or(self.stats.memory_bytes);
        let reserved_bytes = cluster.system_reserved_memory.unwrap_or(0).saturating_add(cluster.eviction_hard_memory);

        let mut names = Vec::new();
        if cluster.system_reserved_cpu.is_some_and(|reserved| reserved >= cpu_millis) {
            names.push(setting!(system_reserved_cpu).name);
        }
        if reserved_bytes >= memory_bytes {
            names.extend([setting!(system_reserved_memory).name, setting!(eviction_hard_memory).name]);
        }
        names
    }
}

/// Returns whether nodes act on a setting of the cluster.
fn is_used_by_nodes(setting: &SettingDefinition) -> bool {
    let used = [
        setting!(pod_network),
        setting!(dns_forward),
        setting!(ingress_trusted_proxies),
        setting!(ingress_proxy_protocol),
        setting!(ingress_access_log),
        setting!(registries),
    ];
    used.iter().any(|one| one.name == setting.name)
}

fn parse_received(received: pb::ClusterSettings) -> ClusterSettings {
    let mut texts = BTreeMap::from_iter(received.values);
    if let Some(registries) = received.registries.filter(|registries| !registries.config.is_empty()) {
        texts.insert(setting!(registries).name.to_owned(), registries.config);
    }
    ClusterSettings::from_stored(&texts)
}

/// Returns the text of a setting unless it has the built-in default, and whose value applies.
fn value_of<'a>(settings: &'a ResolvedSettings, setting: &SettingDefinition) -> (Option<&'a str>, Source) {
    let is_own = setting.scope != Scope::Cluster && settings.own_value(setting).is_some();
    (settings.text(setting), if is_own { Source::Machine } else { Source::Cluster })
}

/// The task that follows the cluster's settings.
#[derive(Clone)]
pub(crate) struct Follower {
    data_dir: PathBuf,
    flags: SettingFlags,
    machine: Arc<Machine>,
    node_problems: NodeProblemRegistry,
    /// The settings of this machine's master, if it has one.
    pub from_master: Option<master::settings::Channel>,
    /// The settings that the kubelet has received.
    pub from_session: watch::Sender<Option<pb::ClusterSettings>>,
    pub policy: watch::Sender<NodePolicy>,
    pub report: Report,
}

impl Follower {
    /// Creates the follower of a process that has `started` with these settings. Blocks briefly.
    pub fn new(
        data_dir: &Path,
        installation: &Installation,
        flags: &SettingFlags,
        started: &ResolvedSettings,
        master_problems: &Registry<master::Check>,
        node_problems: &NodeProblemRegistry,
    ) -> Self {
        let machine = Machine {
            started: started.clone(),
            is_master: installation.master.is_some(),
            is_node: installation.node.is_some(),
            stats: LinuxHost::default().stats(data_dir),
        };
        // The error concerns the values that would seed a cluster. A master fails with it, and a node uses none of them.
        let (policy, entries) = machine.evaluate(&started.cluster().unwrap_or_default());
        Self {
            data_dir: data_dir.to_owned(),
            flags: flags.clone(),
            machine: Arc::new(machine),
            node_problems: node_problems.clone(),
            from_master: None,
            from_session: watch::Sender::default(),
            policy: watch::Sender::new(policy),
            report: Report { entries: watch::Sender::new(entries), master: master_problems.clone() },
        }
    }

    /// Returns the settings with which this process has started.
    pub fn started(&self) -> &ResolvedSettings {
        &self.machine.started
    }

    /// Applies every change until the future is dropped.
    ///
    /// # Errors
    /// Fails if a node cannot save the settings. Its kubelet follows them nevertheless.
    pub async fn run(self) -> Result<()> {
        // The channel of a machine without a master is closed.
        let mut from_master = self.from_master.clone().unwrap_or_default().subscribe();
        let mut from_session = self.from_session.subscribe();
        loop {
            let follower = self.clone();
            let has_problem = base::task::blocking(move || follower.sync()).await?;
            tokio::select! {
                Ok(()) = from_master.changed() => {}
                Ok(()) = from_session.changed() => {}
                () = tokio::time::sleep(RECHECK_INTERVAL), if has_problem => {}
            }
        }
    }

    /// Applies the current settings, and returns whether a value is ignored. Blocks.
    fn sync(&self) -> Result<bool> {
        let received = self.from_session.borrow().clone();
        let cluster = match (&self.from_master, received) {
            (Some(channel), _) => channel.current(),
            (None, Some(received)) => Arc::new(parse_received(received)),
            (None, None) => return Ok(false),
        };
        let (policy, entries) = self.machine.evaluate(&cluster);
        self.policy.send_replace(policy);

        let problem = self.problem(&cluster, &entries);
        let has_problem = problem.is_some();
        match (problem, self.machine.is_master) {
            (Some(problem), true) => self.report.master.raise(master::Check::OwnSettings, problem),
            (None, true) => self.report.master.clear(master::Check::OwnSettings),
            (Some(problem), false) => self.node_problems.raise(NodeCheck::Settings, problem),
            (None, false) => self.node_problems.clear(NodeCheck::Settings),
        }

        // A restart is reported as pending only once it would find the new values.
        if !self.machine.is_master {
            let mut texts = cluster.texts().clone();
            // The kubelet's checkpoint has them.
            texts.remove(setting!(registries).name);
            master::settings::cache::save(&self.data_dir, &texts).context("cannot save the cluster's settings")?;
        }
        self.report.entries.send_replace(entries);
        Ok(has_problem)
    }

    /// Describes the values of the machine and the defaults of the cluster that are ignored.
    fn problem(&self, cluster: &ClusterSettings, entries: &[pb::SettingReport]) -> Option<Problem> {
        // Removing a line needs no restart. While the file is invalid, its contents at the start count.
        let reread = self.flags.resolve(&BTreeMap::new());
        let mut conflicts = reread.as_ref().unwrap_or(&self.machine.started).conflicts(cluster);
        if !self.machine.is_master {
            conflicts.retain(|conflict| find(conflict.name).is_some_and(|setting| setting.is_public()));
        }

        let mut ignored = Vec::new();
        let mut remedy = "Change the default with `hactl settings set`, or give that machine a value of its own";
        for conflict in conflicts {
            ignored.push(format!("{} from {}, because the cluster has another value", conflict.name, conflict.origin));
            remedy = "Remove it on that machine. To change the cluster's value, run `hactl settings set NAME=VALUE`";
        }
        for entry in entries.iter().filter(|entry| !entry.failure.is_empty()) {
            ignored.push(format!("{}, because {}", entry.name, entry.failure));
        }
        if ignored.is_empty() {
            return None;
        }

        // The status puts a master's name before its message.
        let subject = if self.machine.is_master { "" } else { "hactl " };
        Some(Problem::new(Code::SettingIgnored, format!("{subject}ignores {}", ignored.join("; and ")), remedy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
        text.split_whitespace().filter_map(|pair| pair.split_once('='))
    }

    /// Returns the follower of a node that starts now with the flags `own`.
    fn node(data_dir: &Path, own: &str) -> Follower {
        let mut flags = SettingFlags::without_file();
        for (name, text) in pairs(own) {
            flags.set(find(name).expect(name), text);
        }
        let started = flags.resolve_in(data_dir, &BTreeMap::new()).expect("valid");
        let stats = HostStats { cores: 2, memory_bytes: 2 << 30, ..HostStats::default() };
        Follower {
            data_dir: data_dir.to_owned(),
            flags,
            machine: Arc::new(Machine { started, is_master: false, is_node: true, stats }),
            node_problems: Default::default(),
            from_master: None,
            from_session: Default::default(),
            policy: Default::default(),
            report: Default::default(),
        }
    }

    fn receive(node: &Follower, cluster: &str) {
        let values = pairs(cluster).map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        node.from_session.send_replace(Some(pb::ClusterSettings { values, registries: None }));
        node.sync().expect("saved");
    }

    fn entry(node: &Follower, name: &str) -> pb::SettingReport {
        node.report.current().into_iter().find(|entry| entry.name == name).expect(name)
    }

    #[test]
    fn a_machines_value_precedes_the_clusters_default() {
        for (own, cluster, pods, source) in [
            ("", "", 110, Source::Default),
            ("", "max-pods=7 newer=1", 7, Source::Cluster),
            ("max-pods=9", "max-pods=7", 9, Source::Machine),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let node = node(dir.path(), own);
            receive(&node, "max-pods=50");
            receive(&node, cluster);

            assert_eq!(node.policy.borrow().max_pods, pods);
            assert_eq!(entry(&node, "max-pods").value, pods.to_string());
            assert_eq!(entry(&node, "max-pods").source(), source);
            assert!(node.node_problems.current().is_empty());
        }
    }

    #[test]
    fn a_restart_finds_the_defaults_without_a_master() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = node(dir.path(), "");
        receive(&first, "logging-format=json max-pods=7");
        assert!(entry(&first, "logging-format").restart_pending);
        assert_eq!(entry(&first, "logging-format").value, "text");

        let second = node(dir.path(), "");
        assert_eq!(second.machine.started.max_pods, 7);
        receive(&second, "logging-format=json raft-log-entries=500");
        assert!(second.report.current().iter().all(|entry| !entry.restart_pending));
    }

    #[test]
    fn an_ignored_value_is_a_problem_until_it_agrees() {
        for (own, wrong, right, expected) in [
            ("event-ttl=2h", "", "event-ttl=120m", "event-ttl from --event-ttl"),
            ("", "eviction-hard-memory=100GiB", "eviction-hard-memory=1GiB", TOO_LARGE),
            ("image-gc-low-threshold=84%", "image-gc-high-threshold=82%", "", CONFLICTING),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let node = node(dir.path(), own);
            receive(&node, wrong);
            let problems = node.node_problems.current();
            let problem = problems.get(NodeCheck::Settings).expect(expected);
            assert_eq!(problem.code, Code::SettingIgnored);
            assert!(problem.message.contains(expected), "{problem:?}");
            assert_eq!(node.policy.borrow().pressure.memory_bytes, 100 << 20);

            receive(&node, right);
            assert!(node.node_problems.current().is_empty(), "{expected}");
        }
    }

    #[test]
    fn a_node_reports_the_cluster_settings_that_it_uses() {
        let dir = tempfile::tempdir().expect("a directory");
        let node = node(dir.path(), "");
        receive(&node, "dns-forward=192.0.2.1 event-ttl=2h");
        assert_eq!(entry(&node, "dns-forward").value, "192.0.2.1");
        assert!(node.report.current().iter().all(|entry| entry.name != "event-ttl"));

        for (config, source) in [("mirrors: {}\n", Source::Cluster), ("", Source::Default)] {
            let registries = Some(pb::Registries { config: config.to_owned(), logins: String::new() });
            node.from_session.send_replace(Some(pb::ClusterSettings { values: Default::default(), registries }));
            node.sync().expect("saved");
            assert_eq!(entry(&node, "registries").value, config);
            assert_eq!(entry(&node, "registries").source(), source);
        }
    }
}
