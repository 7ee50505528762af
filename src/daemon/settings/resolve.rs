//! Collects settings from flags and environment variables, merges them with the other sources, and validates the
//! result.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use objects::ip::DualCidr;

use super::file::{self, DEFAULT_CONFIG_FILE, SettingValues, UnparsedSettingValue};
use super::{ClusterSettings, Scope, SettingDefinition, Settings, definitions, find};
use crate::error::SettingsError;

/// The origin of the values that `init` or `join` recorded.
const RECORDED: &str = "hactl.json in the data dir";
/// The origin of the cluster's values.
const CLUSTER: &str = "the cluster's settings";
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
    /// Returns flags that set nothing and select this settings file, or else the default one.
    pub(crate) fn with_file(config: Option<PathBuf>) -> Self {
        Self { config, ..Self::default() }
    }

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

    /// Returns a copy for the roles that run after `init` or `join`, which have used the flags of cluster settings.
    #[must_use]
    pub fn without_cluster_flags(&self) -> Self {
        let is_of_cluster = |name: &str| find(name).is_some_and(|setting| setting.scope == Scope::Cluster);
        let mut flags = self.clone();
        flags.given.retain(|name, value| !is_of_cluster(name) || !value.origin.starts_with("--"));
        flags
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

    /// Returns the settings of a cluster that is restored on this `machine`: those `stored` in the snapshot, changed by
    /// these flags. A snapshot without any gets the machine's and those of its `manifest`. IPv6 ranges that the machine
    /// knows of stay, even if they were added after the snapshot.
    ///
    /// # Errors
    /// Fails if a flag changes a setting that `init` fixed, or the result is invalid.
    pub fn restored_cluster(
        &self,
        machine: &ResolvedSettings,
        stored: Option<ClusterSettings>,
        manifest: &BTreeMap<String, String>,
    ) -> Result<ClusterSettings, SettingsError> {
        let saved = match stored {
            Some(stored) => stored,
            None => {
                let mut texts = machine.cluster()?.texts().clone();
                texts.extend(manifest.clone());
                ClusterSettings::from_stored(&texts)
            }
        };

        let mut texts = saved.texts().clone();
        for (name, known) in machine.immutable_values() {
            let fixed = find(&name).and_then(|setting| saved.text(setting));
            if fixed.is_some_and(|fixed| adds_ipv6(&known, fixed)) {
                texts.insert(name, known);
            }
        }
        for setting in definitions().iter().filter(|setting| setting.scope == Scope::Cluster) {
            if let Some(value) = self.given.get(setting.name) {
                texts.insert(setting.name.to_owned(), stored_text(setting, value)?);
            }
        }
        if texts == *saved.texts() {
            return Ok(saved);
        }

        let restored = control::cluster_settings::parse(&texts).map_err(|error| with_origin(error, &self.given))?;
        restored.check_change(&saved).map_err(|error| with_origin(error, &self.given))?;
        Ok(restored)
    }

    /// Returns the path of the settings file. The default file need not exist.
    pub fn file(&self) -> PathBuf {
        self.config.clone().unwrap_or_else(|| DEFAULT_CONFIG_FILE.into())
    }

    /// Merges the flags, the environment variables, the settings file, the `recorded` values and the defaults, for a
    /// machine that does not know its cluster's settings. [`ResolvedSettings::cluster`] checks the cluster's rules.
    ///
    /// # Errors
    /// Fails with the origin of the first setting that is unknown, invalid, or different from the value that `init`
    /// fixed.
    pub fn resolve(&self, recorded: &BTreeMap<String, String>) -> Result<ResolvedSettings, SettingsError> {
        let settings = ResolvedSettings::merge(self.own_values(recorded)?, None)?;
        settings.compare_immutable(recorded, may_replace)?;
        Ok(settings)
    }

    /// Resolves the settings of an installed machine, with the cluster's settings as it last saw them.
    ///
    /// # Errors
    /// Fails like [`Self::resolve`].
    pub fn resolve_in(
        &self,
        data_dir: &Path,
        recorded: &BTreeMap<String, String>,
    ) -> Result<ResolvedSettings, SettingsError> {
        match master::settings::cache::load(data_dir) {
            Ok(Some(cluster)) => ResolvedSettings::merge(self.own_values(recorded)?, Some(cluster)),
            Ok(None) => self.resolve(recorded),
            Err(error) => {
                // The machine writes the file again once it runs.
                tracing::warn!(%error, "failed to read the cached cluster settings");
                self.resolve(recorded)
            }
        }
    }

    fn own_values(&self, recorded: &BTreeMap<String, String>) -> Result<SettingValues, SettingsError> {
        let mut own = SettingValues::new();
        for (name, text) in recorded {
            // Ignoring a setting of another version could change what the machine does.
            let setting = find(name).ok_or_else(|| SettingsError::UnknownRecorded(name.clone()))?;
            own.insert(setting.name, UnparsedSettingValue { text: text.clone(), origin: RECORDED.to_owned() });
        }
        own.extend(file::read(self.config.as_deref())?);
        own.extend(self.given.clone());
        Ok(own)
    }
}

/// Returns whether two values of an immutable setting are equal. An IPv6 range has many spellings.
fn is_same(value: &str, fixed: &str) -> bool {
    value == fixed || value.parse::<DualCidr>().is_ok_and(|ranges| fixed.parse::<DualCidr>() == Ok(ranges))
}

/// Returns whether `value` equals `fixed`, or only adds an IPv6 range to it.
fn may_replace(value: &str, fixed: &str) -> bool {
    is_same(value, fixed) || adds_ipv6(value, fixed)
}

fn adds_ipv6(value: &str, fixed: &str) -> bool {
    value.split_once(',').is_some_and(|(primary, _)| is_same(primary, fixed))
}

fn parse(values: &SettingValues) -> Result<Settings, SettingsError> {
    let texts = values.iter().map(|(name, value)| ((*name).to_owned(), value.text.clone()));
    Settings::parse(&texts.collect()).map_err(|error| with_origin(error, values))
}

fn with_origin(error: ::settings::Error, values: &SettingValues) -> SettingsError {
    let origin = values.get(error.name()).map_or("the default", |value| value.origin.as_str());
    SettingsError::Invalid { origin: origin.to_owned(), error }
}

/// Returns a machine's value as the cluster stores it, which for some settings is the contents of a file.
fn stored_text(setting: &SettingDefinition, value: &UnparsedSettingValue) -> Result<String, SettingsError> {
    /// The size limit of a ConfigMap.
    const MAX_FILE_BYTES: u64 = 1 << 20;

    if !setting.is_file {
        return Ok(value.text.clone());
    }
    let invalid = |rule: String| SettingsError::Invalid {
        origin: value.origin.clone(),
        error: ::settings::Error::Constraint { name: setting.name, rule },
    };
    // A relative path would mean another file in the systemd unit.
    if !value.text.starts_with('/') {
        return Err(invalid("must be an absolute path".to_owned()));
    }
    if setting.name == ::settings::setting!(registries).name {
        let imported = master::settings::registries::import(Path::new(&value.text));
        return imported.map(|imported| imported.setting).map_err(|error| invalid(format!("{}: {error}", value.text)));
    }
    let text = rpc::trusted_path::read_to_string(Path::new(&value.text), MAX_FILE_BYTES);
    text.map_err(|error| invalid(format!("{} cannot be read: {error}", value.text)))
}

/// A cluster setting to which a machine's flag, variable or file gives another value, which is not in effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The name of the setting.
    pub name: &'static str,
    /// The flag, the variable or the `file:line` that has the value.
    pub origin: String,
}

impl std::fmt::Display for Conflict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, origin } = self;
        write!(
            f,
            "{origin}: {name} is a setting of the cluster, whose value differs and stays in effect. Remove it there; \
             `hactl settings set` changes the cluster's value"
        )
    }
}

/// The validated [`Settings`] of a machine, to which it dereferences, with the origin of each value.
#[derive(Clone, Debug)]
pub struct ResolvedSettings {
    values: Settings,
    /// The values in effect that are not built-in defaults.
    explicit: SettingValues,
    /// The values from the machine's own sources, whether or not they are in effect.
    own: SettingValues,
    cluster: Option<Box<ClusterSettings>>,
}

impl std::ops::Deref for ResolvedSettings {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.values
    }
}

impl ResolvedSettings {
    fn merge(own: SettingValues, cluster: Option<ClusterSettings>) -> Result<Self, SettingsError> {
        let mut values = parse(&own)?;
        let mut explicit = own.clone();
        if let Some(cluster) = &cluster {
            for setting in definitions() {
                if setting.scope == Scope::Cluster {
                    explicit.remove(setting.name);
                }
                if let Some(text) = cluster.texts().get(setting.name) {
                    let value = UnparsedSettingValue { text: text.clone(), origin: CLUSTER.to_owned() };
                    explicit.entry(setting.name).or_insert(value);
                }
            }
            values = parse(&explicit)?;

            // The cluster's defaults must not keep a machine from starting, because it could not learn of better ones.
            if let Err(error) = values.check_machine() {
                tracing::warn!(%error, "ignoring the cluster's defaults, which conflict with this machine's settings");
                for setting in definitions() {
                    if setting.scope == Scope::Node && !own.contains_key(setting.name) {
                        explicit.remove(setting.name);
                    }
                }
                values = parse(&explicit)?;
            }
        }
        values.check_machine().map_err(|error| with_origin(error, &explicit))?;
        Ok(Self { values, explicit, own, cluster: cluster.map(Box::new) })
    }

    /// Returns this machine's settings in a cluster that has these. If the cluster's defaults conflict with the
    /// machine's own values, none of them applies.
    ///
    /// # Errors
    /// Fails if the machine's own values then conflict with the built-in defaults.
    pub fn with_cluster(&self, cluster: ClusterSettings) -> Result<Self, SettingsError> {
        Self::merge(self.own.clone(), Some(cluster))
    }

    /// Returns the cluster's settings as this machine last saw them, or else those with which it would seed a cluster.
    ///
    /// # Errors
    /// Fails if the machine's values break a rule, or name a file that cannot be read.
    pub fn cluster(&self) -> Result<ClusterSettings, SettingsError> {
        if let Some(cluster) = &self.cluster {
            return Ok(ClusterSettings::clone(cluster));
        }
        let mut texts = self.immutable_values();
        for (setting, value) in self.own_cluster_values() {
            texts.insert(setting.name.to_owned(), stored_text(setting, value)?);
        }
        control::cluster_settings::parse(&texts).map_err(|error| with_origin(error, &self.own))
    }

    fn own_cluster_values(&self) -> impl Iterator<Item = (&'static SettingDefinition, &UnparsedSettingValue)> {
        let of_cluster = definitions().iter().filter(|setting| setting.scope == Scope::Cluster);
        of_cluster.filter_map(|setting| Some((setting, self.own.get(setting.name)?)))
    }

    /// Returns the cluster settings to which a flag, a variable or the file gives another value than `cluster` does.
    /// It reads the files that they name.
    pub fn conflicts(&self, cluster: &ClusterSettings) -> Vec<Conflict> {
        let mut conflicts = Vec::new();
        for (setting, value) in self.own_cluster_values().filter(|(_, value)| value.origin != RECORDED) {
            let text = stored_text(setting, value);
            if !text.is_ok_and(|text| setting.is_same(Some(text.as_str()), cluster.text(setting))) {
                conflicts.push(Conflict { name: setting.name, origin: value.origin.clone() });
            }
        }
        conflicts
    }

    /// Returns the text of the value in effect, unless that is the built-in default.
    pub(crate) fn text(&self, setting: &SettingDefinition) -> Option<&str> {
        self.explicit.get(setting.name).map(|value| value.text.as_str())
    }

    /// Returns the text and the origin of the machine's own value of a setting, whether or not it is in effect.
    pub fn own_value(&self, setting: &SettingDefinition) -> Option<(&str, &str)> {
        self.own.get(setting.name).map(|value| (value.text.as_str(), value.origin.as_str()))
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

    /// Returns whether neither the machine nor the cluster sets this setting.
    pub fn is_default(&self, setting: &SettingDefinition) -> bool {
        !self.explicit.contains_key(setting.name)
    }
}
