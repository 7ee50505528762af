//! Reads the settings file, a flat YAML mapping of settings to values.

use std::collections::BTreeMap;
use std::path::Path;

use serde_yaml::Value;

use super::find;
use crate::error::SettingsError;

/// Path of the settings file when `--config` is not given.
pub const DEFAULT_CONFIG_FILE: &str = "/etc/hactl/hactl.yaml";
/// Path of an installed master's manifests folder when `manifests-dir` is not set.
pub const DEFAULT_MANIFESTS_DIR: &str = "/etc/hactl/manifests";

/// The unparsed value of a setting.
#[derive(Clone, Debug)]
pub(super) struct UnparsedSettingValue {
    pub text: String,
    /// The flag, the variable or the `file:line` that set the value.
    pub origin: String,
}

/// Unparsed values by the names of their settings.
pub(super) type SettingValues = BTreeMap<&'static str, UnparsedSettingValue>;

/// Reads the file at `path`, or else the default file if it exists.
pub(super) fn read(path: Option<&Path>) -> Result<SettingValues, SettingsError> {
    let default = || Some(Path::new(DEFAULT_CONFIG_FILE)).filter(|path| path.exists());
    let Some(path) = path.or_else(default) else { return Ok(SettingValues::new()) };
    let text =
        std::fs::read_to_string(path).map_err(|source| SettingsError::Unreadable { path: path.to_owned(), source })?;
    parse(&text, &path.display().to_string())
}

fn parse(text: &str, file: &str) -> Result<SettingValues, SettingsError> {
    let mapping: Option<BTreeMap<String, Value>> =
        objects::yaml::from_str(text).map_err(|source| SettingsError::Malformed { file: file.to_owned(), source })?;
    let mut values = SettingValues::new();
    for (name, value) in mapping.unwrap_or_default() {
        let has_key = |line: &str| line.split(':').next().is_some_and(|key| key.trim_matches([' ', '"', '\'']) == name);
        let origin = format!("{file}:{}", text.lines().position(has_key).map_or(1, |index| index + 1));
        let Some(setting) = find(&name) else {
            return Err(SettingsError::Invalid { origin, error: ::settings::Error::unknown(&name) });
        };
        let text = match value {
            Value::String(text) => text,
            Value::Number(number) => number.to_string(),
            Value::Bool(flag) => flag.to_string(),
            Value::Sequence(items) if setting.is_list => {
                let items: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
                let Some(items) = items else {
                    return Err(SettingsError::WrongShape { origin, name, expected: "a list of strings" });
                };
                items.join(",")
            }
            _ => return Err(SettingsError::WrongShape { origin, name, expected: "one value" }),
        };
        values.insert(setting.name, UnparsedSettingValue { text, origin });
    }
    Ok(values)
}
