//! The names, defaults and descriptions of all settings, read from the attributes of [`Settings`].

use std::sync::LazyLock;

use clap::{Arg, ArgAction, ArgGroup, Args, Command, FromArgMatches};

use super::fields::{COMMON, IMMUTABLE, INHERITED, Settings};

static PARSER: LazyLock<Command> = LazyLock::new(|| {
    let groups = [COMMON, IMMUTABLE, INHERITED].map(|group| ArgGroup::new(group).multiple(true));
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
        const _: usize = ::std::mem::offset_of!($crate::settings::Settings, $field);
        $crate::settings::definition_of_field(stringify!($field))
    }};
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
    /// Whether a joining machine takes the cluster's value unless it has its own.
    pub is_inherited: bool,
}

impl SettingDefinition {
    fn new(arg: &'static Arg, section: &'static str) -> Self {
        let name = arg.get_long().expect("every field has the attribute `long`");
        let is_in = |wanted: &str| {
            let mut groups = PARSER.get_groups().filter(|group| group.get_id().as_str() == wanted);
            groups.any(|group| group.get_args().any(|member| member == arg.get_id()))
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
            is_inherited: is_in(INHERITED),
        }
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

/// Implements [`setting!`](crate::setting), which checks at compile time that `field` exists.
#[doc(hidden)]
pub fn definition_of_field(field: &str) -> &'static SettingDefinition {
    definitions().iter().find(|setting| setting.field == field).expect("every field of Settings is a setting")
}

/// Parses pairs of a setting's name and its value. All other fields get their defaults.
pub(super) fn parse(values: &[(&str, &str)]) -> Result<Settings, clap::Error> {
    let arguments = values.iter().map(|(name, value)| format!("--{name}={value}"));
    Settings::from_arg_matches(&PARSER.clone().try_get_matches_from(arguments)?)
}
