//! Passes environment variables from `init` and `join` on to the systemd unit, which would otherwise start without
//! them.
//!
//! **Invariant:** only root can read the file, because proxy URLs and cloud variables may hold credentials.

use std::collections::BTreeMap;
use std::path::Path;

use crate::error::{ErrorContextExt, Result, SystemdError};
use crate::installation::Installation;
use crate::settings::{SettingFlags, Settings};

/// Path of the systemd unit's `EnvironmentFile`.
pub const FILE: &str = "/etc/systemd/system/hactl.service.env";

const NETWORK: [&str; 8] =
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "NO_PROXY", "no_proxy", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Temporary credentials would expire in the unit and then hide the machine's role.
const AWS_SESSION: [&str; 3] = ["AWS_SESSION_TOKEN", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];

/// Adds the variables that this installation needs to the unit's file. Other lines of that file stay. Returns
/// the names of the variables.
///
/// # Errors
/// Fails if the file cannot be read or written, or a value cannot be represented in it.
pub fn write(data_dir: &Path, installation: &Installation, flags: &SettingFlags) -> Result<Vec<String>> {
    let settings = flags.resolve_in(data_dir, &installation.settings)?;
    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let prefixes = if installation.master.is_some() { cloud_prefixes(&settings) } else { Vec::new() };
    let selected = select(variables.collect(), &prefixes);
    if selected.is_empty() {
        return Ok(Vec::new());
    }
    let existing = match std::fs::read_to_string(FILE) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {FILE}"))?,
    };
    let text = merge(&existing, &selected)?;
    base::fs::replace(Path::new(FILE), text, 0o600).with_context(|| format!("cannot write {FILE}"))?;
    Ok(selected.into_keys().collect())
}

/// Removes the unit's environment file, if there is one.
pub(super) fn remove() -> Result<()> {
    match std::fs::remove_file(FILE) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {FILE}")),
    }
}

/// Returns the prefixes of the variables of the clouds that a master with these settings calls.
fn cloud_prefixes(settings: &Settings) -> Vec<&'static str> {
    let provider = cloud::providers::ALL.iter().find(|provider| provider.name == settings.cloud_provider);
    let mut prefixes = provider.map_or_else(Vec::new, |provider| provider.variable_prefixes.to_vec());
    if settings.snapshot_dir.as_ref().is_some_and(|target| target.starts_with("s3://")) {
        prefixes.push("AWS_");
    }
    prefixes
}

fn select(mut variables: BTreeMap<String, String>, cloud_prefixes: &[&str]) -> BTreeMap<String, String> {
    variables.retain(|_, value| !value.is_empty());
    let has_session = variables.contains_key(AWS_SESSION[0]);
    variables.retain(|name, _| {
        let name = name.as_str();
        // The clouds' libraries find their configuration files through `HOME`, which a system unit does not have.
        let is_for_cloud = cloud_prefixes.iter().any(|prefix| name.starts_with(prefix) || name == "HOME");
        NETWORK.contains(&name) || is_for_cloud && !(has_session && AWS_SESSION.contains(&name))
    });
    for (name, value) in &mut variables {
        // The unit does not run in the current directory.
        let is_path = ["_FILE", "_BUNDLE", "_CREDENTIALS"].iter().any(|suffix| name.ends_with(suffix));
        if is_path && let Ok(absolute) = std::path::absolute(&*value) {
            *value = absolute.to_string_lossy().into_owned();
        }
    }
    variables
}

/// Returns `existing` with `variables` set, in the syntax of systemd.exec(5), `EnvironmentFile=`.
fn merge(existing: &str, variables: &BTreeMap<String, String>) -> Result<String> {
    let is_replaced = |line: &str| line.split_once('=').is_some_and(|(name, _)| variables.contains_key(name.trim()));
    let mut text: String = existing.lines().filter(|line| !is_replaced(line)).flat_map(|line| [line, "\n"]).collect();
    for (name, value) in variables {
        if value.contains(char::is_control) {
            return Err(SystemdError::InvalidVariable(name.clone()).into());
        }
        let escaped = ["\\", "\"", "$", "`"]
            .iter()
            .fold(value.clone(), |text, special| text.replace(special, &format!("\\{special}")));
        text.push_str(&format!("{name}=\"{escaped}\"\n"));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn cloud_credentials_are_saved_only_when_they_are_needed_and_last() {
        let mut all = map(&[("https_proxy", "p"), ("AWS_ACCESS_KEY_ID", "k"), ("HOME", "/root"), ("HACTL_TOKEN", "t")]);
        let names = |all: &BTreeMap<String, String>, prefixes: &[&str]| {
            Vec::from_iter(select(all.clone(), prefixes).into_keys())
        };
        assert_eq!(names(&all, &[]), ["https_proxy"]);
        assert_eq!(names(&all, &["AWS_"]), ["AWS_ACCESS_KEY_ID", "HOME", "https_proxy"]);
        all.insert("AWS_SESSION_TOKEN".into(), "s".into());
        assert_eq!(names(&all, &["AWS_"]), ["HOME", "https_proxy"]);
    }

    #[test]
    fn values_are_quoted_and_other_lines_stay() {
        let merged =
            merge("# Mine.\nHTTPS_PROXY=old\nOTHER=1", &map(&[("HTTPS_PROXY", r#"u:a"$\@p"#)])).expect("valid");
        assert_eq!(merged, "# Mine.\nOTHER=1\nHTTPS_PROXY=\"u:a\\\"\\$\\\\@p\"\n");
        assert!(merge("", &map(&[("NO_PROXY", "a\nB=c")])).is_err());
        assert!(include_str!("../../../deploy/hactl.service").contains(&format!("\nEnvironmentFile=-{FILE}\n")));
    }
}
