//! The names, defaults and descriptions of all settings, read from the attributes of [`Settings`].

use std::collections::BTreeMap;
use std::sync::LazyLock;

use clap::{Arg, ArgAction, ArgGroup, Args, Command, FromArgMatches};

use crate::Error;
use crate::fields::{CLUSTER, COMMON, FILE, IMMUTABLE, NODE, RESTART, Settings};
use crate::units::InvalidSettingValue;

static PARSER: LazyLock<Command> = LazyLock::new(|| {
    let groups = [COMMON, IMMUTABLE, CLUSTER, NODE, RESTART, FILE].map(|group| ArgGroup::new(group).multiple(true));
    let command = Command::new("settings").no_binary_name(true).disable_help_flag(true).groups(groups);
    let mut command = Settings::augment_args(command);
    command.build();
    command
});

static DEFINITIONS: LazyLock<Vec<SettingDefinition>> = LazyLock::new(|| {
    let mut section = "";
    let definitions = PARSER.get_arguments().map(|arg| {
        section = arg.get_help_heading().unwrap_or(section);
        SettingDefinition::new(arg, section)
    });
    definitions.collect()
});

/// Returns the [`SettingDefinition`] of a field of [`Settings`], as in `setting!(docker_host)`. A field that does not
/// exist is a compile error.
#[macro_export]
macro_rules! setting {
    ($field:ident) => {{
        const _: usize = ::std::mem::offset_of!($crate::Settings, $field);
        $crate::definition_of_field(stringify!($field))
    }};
}

/// Where the value of a setting comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The cluster has one value, in its store.
    Cluster,
    /// A machine's own value applies, or else the cluster's default for all machines.
    Node,
    /// Only the machine has a value.
    Machine,
}

impl Scope {
    /// Returns `cluster`, `node` or `machine`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Node => "node",
            Self::Machine => "machine",
        }
    }
}

/// The description of one field of [`Settings`].
#[derive(Debug)]
pub struct SettingDefinition {
    field: &'static str,
    /// The flag without `--`, such as `max-pods`. It is also the key in the settings file, `hactl.json`, join responses
    /// and snapshots, and the label in metrics.
    pub name: &'static str,
    /// The environment variable, such as `HACTL_MAX_PODS`.
    pub variable: String,
    /// The default as a user would write it. If there is none, the help text says what applies.
    pub default: Option<&'static str>,
    /// The field's doc comment.
    pub help: String,
    /// The placeholder for the value in `--help`.
    pub value_name: &'static str,
    /// The title of the section of the reference page.
    pub section: &'static str,
    /// Whether the flag may be repeated, and the file may have a YAML list.
    pub is_list: bool,
    /// Whether `--help` shows the flag.
    pub is_common: bool,
    /// Whether `init` fixes the value for the whole cluster.
    pub is_immutable: bool,
    /// Where the value comes from.
    pub scope: Scope,
    /// Whether a change of the cluster's value takes effect only when a machine restarts. A machine always reads its
    /// own values at its start.
    pub needs_restart: bool,
    /// Whether a user gives the path of a file, whose contents are the cluster's value.
    pub is_file: bool,
}

impl SettingDefinition {
    fn new(arg: &'static Arg, section: &'static str) -> Self {
        let name = arg.get_long().expect("every field has the attribute `long`");
        let is_in = |wanted: &str| {
            let mut groups = PARSER.get_groups().filter(|group| group.get_id().as_str() == wanted);
            groups.any(|group| group.get_args().any(|member| member == arg.get_id()))
        };
        let scope = if is_in(CLUSTER) {
            Scope::Cluster
        } else if is_in(NODE) {
            Scope::Node
        } else {
            Scope::Machine
        };
        Self {
            field: arg.get_id().as_str(),
            name,
            variable: format!("HACTL_{}", name.to_uppercase().replace('-', "_")),
            default: arg.get_default_values().first().and_then(|default| default.to_str()),
            help: arg.get_help().map(ToString::to_string).unwrap_or_default(),
            value_name: arg.get_value_names().and_then(<[_]>::first).map_or("VALUE", |name| name.as_str()),
            section,
            is_list: matches!(arg.get_action(), ArgAction::Append),
            is_common: is_in(COMMON),
            is_immutable: is_in(IMMUTABLE),
            scope,
            needs_restart: is_in(RESTART),
            is_file: is_in(FILE),
        }
    }

    /// Returns whether a node, or the holder of its join token, may learn the value. An ACME URL may be secret.
    pub fn is_public(&self) -> bool {
        !self.is_file && self.name != setting!(acme_directory).name
    }

    /// Checks one value, without the rules that span settings.
    ///
    /// # Errors
    /// Fails if the text does not parse.
    pub fn check(&self, text: &str) -> Result<(), Error> {
        let Err(error) = parse(&[(self.name, text)]) else { return Ok(()) };
        let invalid = std::error::Error::source(&error).and_then(|source| source.downcast_ref::<InvalidSettingValue>());
        Err(match invalid.cloned() {
            Some(invalid) => Error::Invalid { name: self.name, value: format!("{text:.200}"), invalid },
            None => Error::Definition(error.to_string()),
        })
    }

    /// Returns whether two texts mean the same, as `5s` and `5000ms` do. `None` stands for the default.
    pub fn is_same(&self, one: Option<&str>, other: Option<&str>) -> bool {
        let value = |text: Option<&str>| parse(text.map(|text| (self.name, text)).as_slice()).ok();
        one == other || value(one).is_some_and(|one| Some(one) == value(other))
    }
}

impl Default for Settings {
    fn default() -> Self {
        static DEFAULTS: LazyLock<Settings> = LazyLock::new(|| parse(&[]).expect("every default is valid"));
        DEFAULTS.clone()
    }
}

impl Settings {
    /// Parses texts by name, without the rules that span settings. All other fields get their defaults.
    ///
    /// # Errors
    /// Fails with the first setting that is unknown or invalid.
    pub fn parse(texts: &BTreeMap<String, String>) -> Result<Self, Error> {
        let pairs = Vec::from_iter(texts.iter().map(|(name, text)| (name.as_str(), text.as_str())));
        parse(&pairs).or_else(|combined| {
            for (name, text) in texts {
                find(name).ok_or_else(|| Error::unknown(name))?.check(text)?;
            }
            Err(Error::Definition(combined.to_string()))
        })
    }
}

/// Returns all settings, in the order of the fields of [`Settings`].
pub fn definitions() -> &'static [SettingDefinition] {
    &DEFINITIONS
}

/// Returns the setting that has this name. Use it for names that come from files or other machines; code
/// refers to a setting with [`setting!`](crate::setting).
pub fn find(key: &str) -> Option<&'static SettingDefinition> {
    definitions().iter().find(|setting| setting.name == key)
}

/// Returns the name of a setting that `unknown` may be a misspelling of.
fn similar_name(unknown: &str) -> Option<&'static str> {
    let letters = |name: &str| -> String { name.to_lowercase().chars().filter(char::is_ascii_alphanumeric).collect() };
    let wanted = letters(unknown);
    definitions()
        .iter()
        .map(|setting| (setting.name, letters(setting.name)))
        .filter(|(_, known)| known.starts_with(&wanted) || wanted.starts_with(known))
        .min_by_key(|(_, known)| known.len().abs_diff(wanted.len()))
        .map(|(name, _)| name)
}

impl Error {
    /// Creates the error for a name that is no setting.
    pub fn unknown(name: &str) -> Self {
        Self::Unknown { name: name.to_owned(), similar: similar_name(name) }
    }
}

/// Implements [`setting!`](crate::setting), which checks at compile time that `field` exists.
#[doc(hidden)]
pub fn definition_of_field(field: &str) -> &'static SettingDefinition {
    definitions().iter().find(|setting| setting.field == field).expect("every field of Settings is a setting")
}

/// Parses pairs of a setting's name and its value. All other fields get their defaults.
fn parse(values: &[(&str, &str)]) -> Result<Settings, clap::Error> {
    let arguments = values.iter().map(|(name, value)| format!("--{name}={value}"));
    Settings::from_arg_matches(&PARSER.clone().try_get_matches_from(arguments)?)
}
