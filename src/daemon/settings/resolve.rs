//! Collects settings from flags and environment variables, merges them with the other sources, and validates the
//! result.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use objects::ip::DualCidr;

use super::catalog::{self, SettingDefinition, definitions, find};
use super::error::SettingsError;
use super::fields::Settings;
use super::file::{self, DEFAULT_CONFIG_FILE, SettingValues, UnparsedSettingValue};
use super::units::InvalidSettingValue;
use crate::setting;

/// Footer of `--help` that points to the hidden settings.
const HELP_FOOTER: &str = "Every other setting is a flag too: `hactl settings` lists them with their defaults.";

/// The settings given as flags or environment variables, and `--config`, for `#[command(flatten)]`. The values are not
/// validated until [`resolve`](Self::resolve) is called.
#[derive(Clone, Debug, Default)]
pub struct SettingFlags {
    config: Option<PathBuf>,
    given: SettingValues,
}

impl clap::Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        let config = Arg::new("config")
            .long("config")
            .value_name("FILE")
            .help_heading("Settings")
            .help(format!("The settings file [default: {DEFAULT_CONFIG_FILE} where it exists]"));
        let mut command = command.arg(config).after_help(HELP_FOOTER);
        for setting in definitions() {
            let default = setting.default.map(|default| format!(" [default: {default}]")).unwrap_or_default();
            let arg = Arg::new(setting.name)
                .long(setting.name)
                .env(setting.variable.as_str())
                .hide_env(true)
                .action(if setting.is_list { ArgAction::Append } else { ArgAction::Set })
                .value_name(setting.value_name)
                .help_heading("Settings")
                .hide(!setting.is_common)
                .help(format!("{}{default}", setting.help));
            command = command.arg(arg);
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut given = SettingValues::new();
        for setting in definitions() {
            let Some(values) = matches.get_many::<String>(setting.name) else { continue };
            let text = Vec::from_iter(values.map(String::as_str)).join(",");
            let origin = match matches.value_source(setting.name) {
                Some(ValueSource::EnvVariable) => setting.variable.clone(),
                _ => format!("--{}", setting.name),
            };
            given.insert(setting.name, UnparsedSettingValue { text, origin });
        }
        Ok(Self { config: matches.get_one::<String>("config").map(PathBuf::from), given })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl SettingFlags {
    /// Returns flags that set nothing and select an empty settings file.
    pub(crate) fn without_file() -> Self {
        Self { config: Some(PathBuf::from("/dev/null")), ..Self::default() }
    }

    /// Returns the given values by name, as `init` and `join` record them in the data directory.
    pub fn given(&self) -> BTreeMap<String, String> {
        self.given.iter().map(|(name, value)| ((*name).to_owned(), value.text.clone())).collect()
    }

    /// Returns the flags, such as `--log`, whose values are not the `recorded` ones. Omits environment variables.
    pub fn unrecorded_flags(&self, recorded: &BTreeMap<String, String>) -> Vec<String> {
        let unrecorded = |setting: &SettingDefinition| {
            let flag = self.given.get(setting.name).filter(|value| value.origin.starts_with("--"))?;
            let is_recorded = recorded.get(setting.name).is_some_and(|text| is_same(&flag.text, text));
            (!is_recorded).then(|| flag.origin.clone())
        };
        definitions().iter().filter_map(unrecorded).collect()
    }

    /// Returns the arguments that give these settings to a process with the same environment.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        let flags = self.given.iter().filter(|(_, value)| value.origin.starts_with("--"));
        let mut arguments =
            Vec::from_iter(flags.map(|(name, value)| OsString::from(format!("--{name}={}", value.text))));
        if let Some(file) = &self.config {
            arguments.extend([OsString::from("--config"), OsString::from(file)]);
        }
        arguments
    }

    /// Returns whether a flag or an environment variable sets this setting.
    pub fn is_given(&self, setting: &SettingDefinition) -> bool {
        self.given.contains_key(setting.name)
    }

    /// Sets a flag as if the user had passed it.
    pub fn set(&mut self, setting: &SettingDefinition, value: impl Into<String>) {
        self.given
            .insert(setting.name, UnparsedSettingValue { text: value.into(), origin: format!("--{}", setting.name) });
    }

    /// Adds the settings that a snapshot has `saved`, except those that are given. Skips unknown settings.
    /// IPv6 ranges that were added after the snapshot stay, whether they are given or `recorded` in the data directory.
    ///
    /// # Errors
    /// Fails if a given value differs from that of an immutable setting in the snapshot.
    pub fn add_from_snapshot(
        &mut self,
        saved: &BTreeMap<String, String>,
        recorded: &BTreeMap<String, String>,
    ) -> Result<(), SettingsError> {
        for (setting, fixed) in saved.iter().filter_map(|(name, value)| Some((find(name)?, value))) {
            let own = recorded.get(setting.name);
            let fixed = own.filter(|own| setting.is_immutable && may_replace(own, fixed)).unwrap_or(fixed);
            match self.given.get(setting.name) {
                Some(given) if setting.is_immutable && !may_replace(&given.text, fixed) => {
                    let value = given.text.clone();
                    let fixed = fixed.clone();
                    return Err(SettingsError::ImmutableInSnapshot { name: setting.name, value, fixed });
                }
                Some(_) => {}
                None => self.set(setting, fixed),
            }
        }
        Ok(())
    }

    /// Returns the path of the settings file. The default file need not exist.
    pub fn file(&self) -> PathBuf {
        self.config.clone().unwrap_or_else(|| DEFAULT_CONFIG_FILE.into())
    }

    /// Merges the flags, the environment variables, the settings file, the `recorded` values and the defaults, and
    /// validates the result.
    ///
    /// # Errors
    /// Fails with the origin of the first setting that is unknown, invalid, or different from the value that `init`
    /// fixed.
    pub fn resolve(&self, recorded: &BTreeMap<String, String>) -> Result<ResolvedSettings, SettingsError> {
        let mut explicit = SettingValues::new();
        for (name, text) in recorded {
            // Ignoring a setting of another version could change what the machine does.
            let setting = find(name).ok_or_else(|| SettingsError::UnknownRecorded(name.clone()))?;
            let origin = "hactl.json in the data dir".to_owned();
            explicit.insert(setting.name, UnparsedSettingValue { text: text.clone(), origin });
        }
        explicit.extend(file::read(self.config.as_deref())?);
        explicit.extend(self.given.clone());
        let settings = ResolvedSettings { values: parse(&explicit)?, explicit };
        settings.compare_immutable(recorded, may_replace)?;
        settings.check_constraints()?;
        settings.check_families()?;
        Ok(settings)
    }
}

/// Returns whether two values of an immutable setting are equal. An IPv6 range has many spellings.
fn is_same(value: &str, fixed: &str) -> bool {
    value == fixed || value.parse::<DualCidr>().is_ok_and(|ranges| fixed.parse::<DualCidr>() == Ok(ranges))
}

/// Returns whether `value` equals `fixed`, or only adds an IPv6 range to it. The master compares an added range with
/// the cluster's.
fn may_replace(value: &str, fixed: &str) -> bool {
    is_same(value, fixed) || value.split_once(',').is_some_and(|(primary, _)| is_same(primary, fixed))
}

/// Parses all values. After a failure each is parsed alone, so that the error can name its origin.
fn parse(explicit: &SettingValues) -> Result<Settings, SettingsError> {
    let values = Vec::from_iter(explicit.iter().map(|(name, value)| (*name, value.text.as_str())));
    let combined_error = match catalog::parse(&values) {
        Ok(settings) => return Ok(settings),
        Err(error) => error,
    };

    for (&name, UnparsedSettingValue { text, origin }) in explicit {
        let Err(error) = catalog::parse(&[(name, text.as_str())]) else { continue };
        let invalid = std::error::Error::source(&error).and_then(|source| source.downcast_ref::<InvalidSettingValue>());
        return Err(match invalid.cloned() {
            Some(invalid) => SettingsError::Invalid { origin: origin.clone(), name, value: text.clone(), invalid },
            None => error.into(),
        });
    }
    Err(combined_error.into())
}

/// The validated [`Settings`] of a machine, to which it dereferences, with the origin of each value.
#[derive(Clone, Debug)]
pub struct ResolvedSettings {
    values: Settings,
    /// The values that do not come from a default.
    explicit: SettingValues,
}

impl std::ops::Deref for ResolvedSettings {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.values
    }
}

impl ResolvedSettings {
    fn check_constraints(&self) -> Result<(), SettingsError> {
        self.require(
            self.raft_election_timeout_min <= self.raft_election_timeout_max,
            setting!(raft_election_timeout_min),
            "is above raft-election-timeout-max; make it smaller",
        )?;
        self.require(
            self.image_gc_low_threshold <= self.image_gc_high_threshold,
            setting!(image_gc_low_threshold),
            "is above image-gc-high-threshold; make it smaller",
        )?;
        self.require(
            self.console_oidc_client_id.is_none() || self.authentication_config.is_some(),
            setting!(console_oidc_client_id),
            "needs authentication-config",
        )?;
        for setting in [setting!(console_oidc_issuer), setting!(console_oidc_client_secret_file)] {
            let has_client = self.console_oidc_client_id.is_some();
            self.require(has_client || self.is_default(setting), setting, "needs console-oidc-client-id")?;
        }
        self.require(
            self.acme_directory.is_none() || !self.is_default(setting!(acme_accept_terms)),
            setting!(acme_directory),
            "needs acme-accept-terms: read the certificate authority's terms of service, and set it to true",
        )?;
        self.require(self.snapshot_retention != Some(0), setting!(snapshot_retention), "must be at least 1")?;
        self.require(
            self.raft_heartbeat_interval.saturating_mul(2) <= self.raft_election_timeout_min,
            setting!(raft_heartbeat_interval),
            "must be at most half of raft-election-timeout-min, or leadership changes needlessly",
        )
    }

    fn check_families(&self) -> Result<(), SettingsError> {
        let ipv4_count = self.node_ip.iter().filter(|address| address.is_ipv4()).count();
        let ipv6_count = self.node_ip.len() - ipv4_count;
        self.require(
            ipv4_count <= 1 && ipv6_count <= 1,
            setting!(node_ip),
            "takes at most one address of each family",
        )?;

        match (self.cluster_cidr.secondary, self.service_cluster_ip_range.secondary) {
            (None, None) => Ok(()),
            (Some(_), None) => {
                let rule = "has an IPv6 range, so service-cluster-ip-range needs one too, such as fd00:10:96::/112";
                self.require(false, setting!(cluster_cidr), rule)
            }
            (None, Some(_)) => {
                let rule = "has an IPv6 range, so cluster-cidr needs one too, such as fd00:10:244::/56";
                self.require(false, setting!(service_cluster_ip_range), rule)
            }
            (Some(pods), Some(services)) => {
                let rule = format!("{pods} and service-cluster-ip-range {services} overlap");
                self.require(!pods.contains(&services) && !services.contains(&pods), setting!(cluster_cidr), &rule)?;
                let rule = "cannot have an IPv6 range with pod-network cloud";
                self.require(self.pod_network != "cloud", setting!(cluster_cidr), rule)
            }
        }
    }

    /// Checks a constraint on a setting. `rule` continues a sentence that starts with the setting's name.
    ///
    /// # Errors
    /// Fails with the origin of the setting unless the constraint `holds`.
    pub fn require(&self, holds: bool, setting: &SettingDefinition, rule: &str) -> Result<(), SettingsError> {
        if holds {
            return Ok(());
        }
        let origin = self.explicit.get(setting.name).map_or("the default", |value| value.origin.as_str());
        Err(SettingsError::Constraint { origin: origin.to_owned(), rule: format!("{} {rule}", setting.name) })
    }

    /// Checks that no immutable setting is set to a value other than the one that `init` `fixed`. A default never
    /// conflicts.
    ///
    /// # Errors
    /// Fails with the origin of the conflicting value.
    pub fn check_immutable(&self, fixed: &BTreeMap<String, String>) -> Result<(), SettingsError> {
        self.compare_immutable(fixed, is_same)
    }

    fn compare_immutable(
        &self,
        fixed: &BTreeMap<String, String>,
        is_allowed: fn(&str, &str) -> bool,
    ) -> Result<(), SettingsError> {
        for (name, fixed) in fixed {
            if let Some(setting) = find(name).filter(|setting| setting.is_immutable)
                && let Some(UnparsedSettingValue { text, origin }) = self.explicit.get(setting.name)
                && !is_allowed(text, fixed)
            {
                let origin = origin.clone();
                let value = text.clone();
                let fixed = fixed.clone();
                return Err(SettingsError::Immutable { origin, name: setting.name, value, fixed });
            }
        }
        Ok(())
    }

    /// Returns the values of the settings that `init` fixes, by name.
    pub fn immutable_values(&self) -> BTreeMap<String, String> {
        let entry = |setting: &SettingDefinition| {
            let text = self.explicit.get(setting.name).map(|value| value.text.as_str()).or(setting.default)?;
            Some((setting.name.to_owned(), text.to_owned()))
        };
        definitions().iter().filter(|setting| setting.is_immutable).filter_map(entry).collect()
    }

    /// Returns whether the value of this setting comes from the machine's settings file in `/etc`.
    pub fn is_from_default_file(&self, setting: &SettingDefinition) -> bool {
        self.explicit.get(setting.name).is_some_and(|value| value.origin.starts_with(DEFAULT_CONFIG_FILE))
    }

    /// Returns one line per setting that has a value, with the origin of that value as a comment.
    pub(crate) fn describe(&self) -> String {
        let line = |setting: &SettingDefinition| match self.explicit.get(setting.name) {
            Some(UnparsedSettingValue { text, origin }) => Some(format!("{}: {text}  # {origin}\n", setting.name)),
            None => setting.default.map(|default| format!("{}: {default}  # default\n", setting.name)),
        };
        definitions().iter().filter_map(line).collect()
    }

    /// Returns whether no flag, variable, file or recorded value sets this setting.
    pub fn is_default(&self, setting: &SettingDefinition) -> bool {
        !self.explicit.contains_key(setting.name)
    }
}
