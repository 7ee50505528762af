//! `hactl settings set` and `unset`: one merge patch of the cluster's ConfigMap, and the wait for its effect.
//!
//! The masters validate the change and roll it out, so interrupting the command changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use daemon::settings::{DEFAULT_CONFIG_FILE, Scope, SettingDefinition, find, units};
use objects::registries;
use rpc::pb;
use serde_json::{Value, json};

use super::lookup;
use super::report::{Report, State, list};
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::upgrade::is_running;
use crate::cli::output::{Progress, print_warning, printable};
use crate::cli::workload::client::{self, ConfigFlags};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time to wait for the leader of a new cluster to create the ConfigMap.
const CREATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Default time to wait for a change that needs no restart.
const LIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Default time to wait for a rolling restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time within which the leader begins a restart that is possible.
const RESTART_BEGIN_TIMEOUT: Duration = Duration::from_secs(60);
const RESTART_BLOCKED: &str = "the change is stored, but the leader cannot restart all machines now; see \
                               `hactl cluster status` and docs/guides/reboots.md#restarts-for-settings";
/// Time after a change during which a reported failure may still be that of the previous value.
const FAILURE_GRACE: Duration = Duration::from_secs(3);

/// The new text of each setting by name; `None` removes it.
type Changes = BTreeMap<String, Option<String>>;

/// Change settings of the cluster or defaults for all nodes, and wait until they are in effect
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It fails if the change is rejected or undone, or is not in effect within `--timeout`. After a timeout,
the change stays stored. A machine that is down or cannot apply the value causes only a warning.
A lower `max-pods` or a higher reservation stops no running pod.

Examples:
  # Change two settings; either both change or neither does
  sudo hactl settings set snapshot-dir=/backup snapshot-interval=6h

  # Set the default for all nodes
  sudo hactl settings set max-pods 200

  # Store the contents of a file in the cluster
  sudo hactl settings set authentication-config=./authentication.yaml")]
pub struct SetArgs {
    /// The settings, each as `NAME=VALUE` or `NAME VALUE`
    #[arg(value_name = "NAME=VALUE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    flags: ChangeFlags,
}

/// Return settings to their built-in defaults, and wait until those are in effect
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It changes all of the named settings or none, and waits and fails as `hactl settings set` does.

Examples:
  # Keep snapshots in the data dirs again, at the default interval
  sudo hactl settings unset snapshot-dir snapshot-interval")]
pub struct UnsetArgs {
    /// The settings
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    flags: ChangeFlags,
}

#[derive(Debug, clap::Args)]
struct ChangeFlags {
    /// Time to wait for the machines [default: 30s, or 15m if they must restart]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    timeout: Option<Duration>,
    /// Return as soon as the change is stored
    #[arg(long, conflicts_with_all = ["timeout", "output"])]
    no_wait: bool,
    /// Validate the change and print its warnings, but store nothing
    #[arg(long, conflicts_with_all = ["timeout", "output"])]
    dry_run: bool,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl SetArgs {
    /// Stores the values, and prints where they are in effect.
    pub async fn run(self) -> Result<()> {
        let (changes, logins) = parse_assignments(&self.words)?;
        self.flags.apply(&changes, logins.as_deref()).await
    }
}

impl UnsetArgs {
    /// Removes the values, and prints where the defaults are in effect.
    pub async fn run(self) -> Result<()> {
        for name in &self.names {
            let setting = changeable(name)?;
            ensure!(!setting.is_immutable, "{name} cannot be unset: `hactl cluster init` fixed it");
        }
        let changes = self.names.into_iter().map(|name| (name, None)).collect::<Changes>();
        let logins = changes.contains_key(::settings::setting!(registries).name).then_some(registries::NO_LOGINS);
        self.flags.apply(&changes, logins).await
    }
}

fn changeable(name: &str) -> Result<&'static SettingDefinition> {
    let setting = lookup(name)?;
    ensure!(setting.scope != Scope::Machine, "{name} belongs to one machine: change it in {DEFAULT_CONFIG_FILE} there");
    Ok(setting)
}

/// Parses the arguments of `set`, and reads the files that they name. Also returns new registry logins, if any.
fn parse_assignments(words: &[String]) -> Result<(Changes, Option<String>)> {
    let mut logins = None;
    let mut changes = Changes::new();
    let mut words = words.iter().map(String::as_str);
    while let Some(word) = words.next() {
        let (name, value) = match word.split_once('=') {
            Some(assignment) => assignment,
            None => (word, words.next().unwrap_or("")),
        };
        let setting = changeable(name)?;
        ensure!(!value.is_empty(), "{name} needs a value; `hactl settings unset {name}` removes it");

        let mut text = match setting.is_file {
            true => std::fs::read_to_string(value).with_context(|| format!("{name}: cannot read {value}"))?,
            false => value.to_owned(),
        };
        if name == ::settings::setting!(registries).name {
            let imported = registries::import(&text, |ca| std::fs::read_to_string(Path::new(value).with_file_name(ca)));
            let imported = imported.with_context(|| format!("{name}: {value} is invalid"))?;
            text = imported.setting;
            logins = imported.logins;
        }
        setting.check(&text)?;
        let earlier = changes.insert(name.to_owned(), Some(text));
        ensure!(earlier.is_none(), "{name} is given twice; separate the items of a list with commas");
    }
    Ok((changes, logins))
}

impl ChangeFlags {
    async fn apply(mut self, changes: &Changes, logins: Option<&str>) -> Result<()> {
        // The change may repair the address that the kubeconfig names.
        self.access = self.access.with_local_master();
        let stored = self.patch(changes).await?;
        if self.dry_run {
            println!("the change is valid (dry run)");
            return Ok(());
        }
        if let Some(logins) = logins {
            self.store_logins(logins).await.context("the settings are stored, but not the registry logins")?;
        }
        if self.no_wait {
            println!("the change is stored; `hactl settings get` shows where it is in effect");
            return Ok(());
        }

        let revision = stored["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse::<u64>().ok());
        self.wait(changes, revision.context("the response has no resourceVersion")?).await
    }

    /// Creates or updates the Secret with the registry logins, which are a Docker configuration.
    async fn store_logins(&self, logins: &str) -> Result<()> {
        let api = ConfigFlags { namespace: None, access: self.access.clone() }.client().await?;
        let namespace = ::settings::NAMESPACE;
        let path =
            format!("/api/v1/namespaces/{namespace}/secrets/{}?fieldManager=hactl&force=true", registries::SECRET);
        let content = ("application/apply-patch+yaml", serde_json::to_vec(&registries::secret(logins))?);
        let request = client::request("PATCH", &path, "application/json", Some(content))?;
        client::try_with_warnings(&api, request).await?.map(drop).map_err(client::user_error)
    }

    async fn patch(&self, changes: &Changes) -> Result<Value> {
        let api = ConfigFlags { namespace: None, access: self.access.clone() }.client().await?;
        let dry_run = if self.dry_run { "&dryRun=All" } else { "" };
        let namespace = ::settings::NAMESPACE;
        let path =
            format!("/api/v1/namespaces/{namespace}/configmaps/{}?fieldManager=hactl{dry_run}", ::settings::NAME);
        let content = ("application/merge-patch+json", serde_json::to_vec(&json!({"data": changes}))?);
        let request = client::request("PATCH", &path, "application/json", Some(content))?;

        let started = Instant::now();
        loop {
            match client::try_with_warnings(&api, request.clone()).await? {
                Err(error) if client::is_code(&error, 404) && started.elapsed() < CREATION_TIMEOUT => {}
                result => return result.map_err(client::user_error),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes the running restart, or why it is unknown. An upgrade or a reboot counts if a restart `is_due`.
    async fn running_operation(&self, is_due: bool) -> Option<String> {
        let last = match admin::fetch_status(&self.access).await {
            Ok(status) => status.upgrade?,
            Err(error) => return Some(format!("{error:#}")),
        };
        let is_relevant = is_due || last.operation() == pb::RollingOperation::Restart;
        (is_relevant && is_running(&last)).then(|| printable(&last.summary))
    }

    /// Waits until no machine that responds has yet to try the change of `revision`, and prints the report.
    async fn wait(&self, changes: &Changes, revision: u64) -> Result<()> {
        let settings = Vec::from_iter(changes.keys().filter_map(|name| find(name)));
        let restarts = settings.iter().any(|setting| setting.needs_restart);
        let timeout = self.timeout.unwrap_or(if restarts { RESTART_TIMEOUT } else { LIVE_TIMEOUT });
        let started = Instant::now();
        let progress = Progress::new();

        let mut has_reported = false;
        let mut was_settled = false;
        let mut awaited = BTreeSet::new();
        let mut idle_since = started;
        loop {
            // The last machine has the values before it is known to be healthy, and they may still be undone.
            let operation = if restarts { self.running_operation(!awaited.is_empty()).await } else { None };
            if operation.is_some() {
                idle_since = Instant::now();
            }

            let fetched = Report::fetch(&self.access, &settings).await;
            has_reported |= fetched.is_ok();
            let obstacle = match fetched {
                // A user may be allowed to change the settings, but not to ask the machines.
                Err(error) if !has_reported => {
                    print_warning(format!("the change is stored, but its effect is unknown: {error:#}"));
                    return Ok(());
                }
                Err(error) => Some(format!("{error:#}")),
                Ok(report) if report.response.revision < revision => Some("a master is behind".to_owned()),
                Ok(report) => {
                    check_still_stored(&report, changes)?;
                    awaited = pending(&report, &awaited, started.elapsed());
                    // A machine needs a moment to find out that it cannot honour a value, so two reports must agree.
                    if awaited.is_empty() && operation.is_none() && was_settled {
                        progress.finish();
                        report.print(self.output.is_some())?;
                        return check_honoured(&report);
                    }
                    let machines = Vec::from_iter(awaited.iter().cloned());
                    if restarts && !machines.is_empty() && idle_since.elapsed() >= RESTART_BEGIN_TIMEOUT {
                        bail!("{RESTART_BLOCKED} (waiting for {})", list(&machines));
                    }
                    operation.or_else(|| (!machines.is_empty()).then(|| format!("waiting for {}", list(&machines))))
                }
            };

            was_settled = obstacle.is_none();
            if let Some(obstacle) = obstacle {
                if started.elapsed() >= timeout {
                    bail!("the change is stored, but not in effect after {timeout:?}: {obstacle}");
                }
                progress.update(obstacle);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn check_still_stored(report: &Report, changes: &Changes) -> Result<()> {
    for (name, text) in changes {
        ensure!(
            report.response.values.get(name) == text.as_ref(),
            "{name} was changed again, by another user or after a failed restart; see `hactl cluster status`"
        );
    }
    Ok(())
}

/// Fails if every machine that uses one of the settings reports a failure.
fn check_honoured(report: &Report) -> Result<()> {
    for setting in &report.settings {
        let name = setting.name;
        let groups = report.groups(setting);
        ensure!(
            groups.is_empty() || groups.iter().any(|group| group.state != State::Failed),
            "the change is stored, but {name} is in effect on no machine; repair the cause, or set another value"
        );
    }
    Ok(())
}

/// Returns the machines to wait for. One that gives no report counts only if it was `awaited`, as it may be restarting.
fn pending(report: &Report, awaited: &BTreeSet<String>, elapsed: Duration) -> BTreeSet<String> {
    let mut machines = awaited.clone();
    machines.retain(|machine| report.response.unknown.contains_key(machine));
    for group in report.settings.iter().flat_map(|setting| report.groups(setting)) {
        let is_pending = match group.state {
            State::InEffect => false,
            State::Failed => elapsed < FAILURE_GRACE,
            State::Outdated | State::RestartPending => true,
        };
        if is_pending {
            machines.extend(group.machines.iter().cloned());
        }
    }
    machines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Changes> {
        parse_assignments(&Vec::from_iter(line.split(' ').map(str::to_owned))).map(|(changes, _)| changes)
    }

    #[test]
    fn both_forms_of_an_assignment_can_be_mixed() {
        for line in ["log=info,rpc=debug max-pods 7", "log info,rpc=debug max-pods=7"] {
            assert_eq!(json!(parse(line).expect(line)), json!({"log": "info,rpc=debug", "max-pods": "7"}));
        }
    }

    #[test]
    fn mistakes_are_rejected_before_anything_is_sent() {
        for (line, expected) in [
            ("max-pods", "needs a value"),
            ("max_pods=7", "did you mean `max-pods`"),
            ("event-ttl=6", "needs a unit"),
            ("tls-san=a.example tls-san=b.example", "twice"),
            ("node-ip=192.0.2.1", "belongs to one machine"),
            ("authentication-config=/no/such/file", "cannot read"),
        ] {
            let error = parse(line).expect_err(line).to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn a_restarting_machine_is_awaited_and_one_that_was_down_is_not() {
        let mut report = Report { settings: Vec::new(), response: Default::default() };
        report.response.unknown.extend(["down", "restarting"].map(|name| (name.to_owned(), String::new())));
        let awaited = BTreeSet::from(["done", "restarting"].map(str::to_owned));
        assert_eq!(Vec::from_iter(pending(&report, &awaited, Duration::ZERO)), ["restarting"]);
    }

    #[test]
    fn a_value_that_fails_everywhere_is_an_error() {
        let setting = lookup("snapshot-dir").expect("a setting");
        let mut report = Report { settings: vec![setting], response: Default::default() };
        for (failure, is_honoured) in [("the folder is missing", false), ("", true)] {
            let entry = pb::SettingReport { name: setting.name.into(), failure: failure.into(), ..Default::default() };
            report.response.groups.push(pb::SettingGroup { machines: Vec::new(), report: Some(entry) });
            assert_eq!(check_honoured(&report).is_ok(), is_honoured);
        }
    }
}
