//! `hactl settings get`: each value, its source, and the machines on which it is in effect.

use std::collections::BTreeMap;

use anyhow::Result;
use daemon::settings::{SettingDefinition, definitions};
use rpc::pb::{self, setting_report::Source};
use serde_json::{Value, json};

use super::lookup;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{pluralize, print_all, print_warning, printable, table};

/// Maximum size of a report, in bytes. It names every machine once for each setting.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Maximum number of machines that a line names.
const MAX_NAMED_MACHINES: usize = 7;

/// Show the values of settings, where they come from, and on which machines they are in effect
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It needs an administrator's kubeconfig, but no quorum.

With `-o json`, each entry of `settings` has the cluster's `value` and its `reports`. A report names
all its `machines`, and has the `state` `InEffect`, `Outdated`, `RestartPending` or `Failed`.
`unknown` lists the machines that gave no report.

Examples:
  # Show all values
  sudo hactl settings get

  # Show two of them, with the names of all machines
  sudo hactl settings get snapshot-interval max-pods -o json")]
pub struct GetArgs {
    /// The settings to show [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl GetArgs {
    /// Prints the report. It needs no quorum.
    pub async fn run(self) -> Result<()> {
        let mut settings = self.names.iter().map(|name| lookup(name)).collect::<Result<Vec<_>>>()?;
        if settings.is_empty() {
            settings.extend(definitions());
        }
        Report::fetch(&self.access.with_local_master(), &settings).await?.print(self.output.is_some())
    }
}

/// How the value on some machines relates to the cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// They use the cluster's value, or one of their own.
    InEffect,
    /// They have not received the cluster's value yet.
    Outdated,
    RestartPending,
    Failed,
}

/// The machines that report the same of one setting.
pub struct Group<'a> {
    report: &'a pb::SettingReport,
    pub machines: &'a [String],
    pub state: State,
}

/// What all machines report of some settings.
pub struct Report {
    pub settings: Vec<&'static SettingDefinition>,
    pub response: pb::SettingsResponse,
}

impl Report {
    /// Asks a master, which asks all machines.
    pub async fn fetch(access: &KubeconfigFlags, settings: &[&'static SettingDefinition]) -> Result<Self> {
        let names = settings.iter().map(|setting| setting.name.to_owned()).collect();
        let mut client = admin::connect(access).await?.max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.settings(admin::with_timeout(pb::SettingsRequest { names })).await;
        Ok(Self { settings: settings.to_vec(), response: response.map_err(admin::rpc_error)?.into_inner() })
    }

    /// Returns the value that the cluster has set.
    pub fn stored(&self, setting: &SettingDefinition) -> Option<&str> {
        self.response.values.get(setting.name).map(String::as_str)
    }

    /// Returns the groups of the machines that use a setting.
    pub fn groups(&self, setting: &SettingDefinition) -> Vec<Group<'_>> {
        let mut groups = Vec::new();
        for group in &self.response.groups {
            let Some(report) = group.report.as_ref().filter(|report| report.name == setting.name) else { continue };
            let value = (report.source() != Source::Default).then_some(report.value.as_str());
            let state = if !report.failure.is_empty() {
                State::Failed
            } else if report.restart_pending {
                State::RestartPending
            } else if report.source() == Source::Machine || setting.is_same(value, self.stored(setting)) {
                State::InEffect
            } else {
                State::Outdated
            };
            groups.push(Group { report, machines: &group.machines, state });
        }
        groups
    }

    /// Prints the values as a table or as JSON, and warns of the machines that fail or gave no report.
    pub fn print(&self, as_json: bool) -> Result<()> {
        let text = if as_json { format!("{:#}\n", self.to_json()) } else { table(&self.rows()) };
        print_all(text.as_bytes())?;

        for setting in &self.settings {
            for group in self.groups(setting).into_iter().filter(|group| group.state == State::Failed) {
                let pb::SettingReport { name, failure, .. } = group.report;
                print_warning(printable(&format!("{name} is not in effect on {}: {failure}", list(group.machines))));
            }
        }
        let mut unknown = BTreeMap::<&String, Vec<String>>::new();
        for (machine, reason) in BTreeMap::from_iter(&self.response.unknown) {
            unknown.entry(reason).or_default().push(machine.clone());
        }
        for (reason, machines) in unknown {
            print_warning(printable(&format!("no report from {}: {reason}", list(&machines))));
        }
        Ok(())
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let mut rows = vec![Vec::from(["NAME", "VALUE", "SOURCE", "IN EFFECT ON"].map(str::to_owned))];
        for setting in &self.settings {
            let row = |value: &str, source: &str, machines: String| {
                vec![setting.name.to_owned(), summary(setting, value), source.to_owned(), machines]
            };
            let groups = self.groups(setting);
            let shows = |stored: &str| {
                groups.iter().any(|group| group.report.source() == Source::Cluster && group.report.value == stored)
            };
            match self.stored(setting) {
                Some(stored) if !shows(stored) => rows.push(row(stored, "cluster", list(&[]))),
                None if groups.is_empty() => rows.push(row(setting.default.unwrap_or(""), "default", list(&[]))),
                _ => {}
            }

            for Group { report, machines, state } in groups {
                let source =
                    if report.origin.is_empty() { source_name(report.source()) } else { report.origin.as_str() };
                let machines = match state {
                    State::InEffect => list(machines),
                    State::Outdated => format!("{} (outdated)", list(machines)),
                    State::RestartPending => format!("{} (restart pending)", list(machines)),
                    State::Failed => format!("{} (see the warning)", list(machines)),
                };
                rows.push(row(&report.value, source, machines));
            }
        }
        rows
    }

    fn to_json(&self) -> Value {
        let mut settings = Vec::new();
        for setting in &self.settings {
            let stored = self.stored(setting);
            let source = if stored.is_some() { Source::Cluster } else { Source::Default };
            settings.push(json!({
                "name": setting.name,
                "scope": setting.scope.as_str(),
                "value": stored.or(setting.default),
                "source": source_name(source),
                "reports": Vec::from_iter(self.groups(setting).iter().map(Group::to_json)),
            }));
        }
        json!({"settings": settings, "unknown": BTreeMap::from_iter(&self.response.unknown)})
    }
}

impl Group<'_> {
    fn to_json(&self) -> Value {
        json!({
            "machines": self.machines,
            "value": self.report.value,
            "source": source_name(self.report.source()),
            "origin": self.report.origin,
            "state": format!("{:?}", self.state),
            "failure": self.report.failure,
        })
    }
}

fn source_name(source: Source) -> &'static str {
    match source {
        Source::Default => "default",
        Source::Cluster => "cluster",
        Source::Machine => "machine",
    }
}

/// Returns a value as it fits into a table.
fn summary(setting: &SettingDefinition, value: &str) -> String {
    match value {
        "" => "<none>".to_owned(),
        _ if setting.is_file => format!("<{}>", pluralize(value.lines().count(), "line")),
        _ => value.to_owned(),
    }
}

/// Names the first machines, and counts the others.
pub fn list(machines: &[String]) -> String {
    match machines.len() {
        0 => "<none>".to_owned(),
        1..=MAX_NAMED_MACHINES => machines.join(", "),
        count => format!("{} and {} more", machines[..MAX_NAMED_MACHINES].join(", "), count - MAX_NAMED_MACHINES),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_no_machine_uses_is_shown_beside_those_in_effect() {
        let group = |machine: &str, value: &str, source: Source, origin: &str| pb::SettingGroup {
            machines: vec![machine.to_owned()],
            report: Some(pb::SettingReport {
                name: "max-pods".into(),
                value: value.into(),
                source: source.into(),
                origin: origin.into(),
                ..Default::default()
            }),
        };
        let response = pb::SettingsResponse {
            values: [("max-pods".to_owned(), "7".to_owned())].into(),
            groups: vec![group("a", "110", Source::Default, ""), group("b", "9", Source::Machine, "hactl.yaml:3")],
            ..Default::default()
        };
        let report = Report { settings: vec![lookup("max-pods").expect("a setting")], response };

        let rows = Vec::from_iter(report.rows().iter().skip(1).map(|row| row[1..].join("|")));
        assert_eq!(rows, ["7|cluster|<none>", "110|default|a (outdated)", "9|hactl.yaml:3|b"]);
    }
}
