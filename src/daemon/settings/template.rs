//! Writes the first settings file of a machine. It has only comments, generated from the common settings.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use super::file::{DEFAULT_CONFIG_FILE, DEFAULT_MANIFESTS_DIR};
use super::{Scope, SettingDefinition, definitions};
use crate::error::{ErrorContextExt, Result};

/// Width in columns to which the descriptions are wrapped.
const WIDTH: usize = 100;

const INTRODUCTION: &str = "\
# The settings of hactl on this machine. hactl wrote this file once, and never changes it.
#
# To change a setting, remove the `#` before its name, edit the value and run
# `systemctl restart hactl`. Pods keep running. An unknown or invalid setting prevents startup;
# `journalctl -u hactl` then names its line.
#
# A value in this file overrides the flag that was given to `hactl cluster init` or `join`, which is
# recorded in the data dir. Flags and HACTL_* variables of `hactl run` override this file.
#
# The cluster's settings, such as addresses and snapshots, do not belong here: change them with
# `hactl settings set`.
#
# These are the common settings, with their defaults. `hactl settings` lists all.
";

/// Creates the settings file and, on a master, the manifests folder, unless they exist. `recorded` holds the settings
/// in the data directory, by name. Returns whether it wrote the file.
///
/// # Errors
/// Fails if one of them cannot be created.
pub fn create_default_files(recorded: &BTreeMap<String, String>, is_master: bool) -> Result<bool> {
    let is_written = create(Path::new(DEFAULT_CONFIG_FILE), &render(recorded))
        .with_context(|| format!("cannot write {DEFAULT_CONFIG_FILE}"))?;
    if is_master {
        // Manifests may hold Secrets.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(DEFAULT_MANIFESTS_DIR);
        created.with_context(|| format!("cannot create {DEFAULT_MANIFESTS_DIR}"))?;
    }
    Ok(is_written)
}

/// Creates a file atomically, unless the name exists. All users can read it, because their commands do.
pub(super) fn create(path: &Path, text: &str) -> io::Result<bool> {
    if path.symlink_metadata().is_ok() {
        return Ok(false);
    }
    if let Some(dir) = path.parent().filter(|dir| !dir.exists()) {
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    }
    let pending = path.with_extension(format!("new-{}", std::process::id()));
    let mut file = File::create_new(&pending)?;
    let linked = file
        .set_permissions(Permissions::from_mode(0o644))
        .and_then(|()| file.write_all(text.as_bytes()))
        .and_then(|()| file.sync_all())
        // Unlike a rename, a link never replaces a file.
        .and_then(|()| fs::hard_link(&pending, path));
    linked.and(fs::remove_file(&pending)).map(|()| true)
}

/// Returns the settings that the file describes.
pub(super) fn listed() -> impl Iterator<Item = &'static SettingDefinition> {
    definitions().iter().filter(|setting| setting.is_common && setting.scope != Scope::Cluster)
}

/// Returns the text of the file. `recorded` holds the settings in the data directory, by name.
pub(super) fn render(recorded: &BTreeMap<String, String>) -> String {
    let mut text = INTRODUCTION.to_owned();
    let mut section = "";
    for setting in listed() {
        if std::mem::replace(&mut section, setting.section) != setting.section {
            text.push_str(&format!("\n# ----- {section} -----\n"));
        }
        let mut description = format!("{}.", setting.help.trim_end_matches('.'));
        let own = recorded.get(setting.name).map(String::as_str).filter(|value| Some(*value) != setting.default);
        description.extend(own.map(|value| format!(" Set to `{value}` when this machine was installed.")));
        let mut column = WIDTH;
        for word in description.split_whitespace() {
            if column + 1 + word.len() > WIDTH {
                text.push_str("\n#");
                column = 1;
            }
            text.extend([" ", word]);
            column += 1 + word.len();
        }
        let value = setting.default.map_or_else(|| format!("<{}>", setting.value_name), str::to_owned);
        text.push_str(&format!("\n#{}: {value}\n", setting.name));
    }
    text
}
