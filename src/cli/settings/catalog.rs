//! `hactl settings`: prints the definitions of all settings. It needs no cluster.

use anyhow::Result;
use daemon::settings::{SettingDefinition, definitions};
use serde_json::json;

/// Width in columns to which the help texts are wrapped.
const WIDTH: usize = 100;
const SCOPES: &str = "\
(cluster)  One value for the whole cluster: `hactl settings set NAME=VALUE`.
(machine)  A line `NAME: VALUE` of /etc/hactl/hactl.yaml, a flag --NAME or a variable HACTL_NAME on one machine.
(node)     Either: `hactl settings set` gives the default for all machines that have no value of their own.
";

/// List, show and change settings
#[derive(Debug, clap::Args)]
pub struct ListSettingsArgs {
    /// Show only settings whose name or description contains this word
    #[arg(value_name = "WORD")]
    word: Option<String>,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl ListSettingsArgs {
    /// Prints the matching settings as text or JSON.
    pub fn run(self) -> Result<()> {
        let word = self.word.as_deref().unwrap_or_default().to_lowercase();
        anyhow::ensure!(!word.contains('='), "to change a setting, run `hactl settings set NAME=VALUE`");
        // As a search word, `list` would show a few settings as if they were all.
        let word = if matches!(word.as_str(), "list" | "ls") { String::new() } else { word };
        let chosen: Vec<&SettingDefinition> =
            definitions().iter().filter(|setting| matches_word(setting, &word)).collect();
        anyhow::ensure!(!chosen.is_empty(), "no setting is about `{word}`; `hactl settings` lists all");
        if self.output.is_some() {
            let rows: Vec<_> = chosen.iter().map(|setting| to_json(setting)).collect();
            println!("{}", serde_json::to_string_pretty(&rows)?);
        } else {
            print!("{}", render(&chosen));
        }
        Ok(())
    }
}

fn matches_word(setting: &SettingDefinition, word: &str) -> bool {
    setting.name.contains(word) || setting.help.to_lowercase().contains(word)
}

fn to_json(setting: &SettingDefinition) -> serde_json::Value {
    json!({
        "name": setting.name,
        "variable": setting.variable,
        "default": setting.default,
        "help": setting.help,
        "scope": setting.scope.as_str(),
        "fixed": setting.is_immutable,
        "needsRestart": setting.needs_restart,
    })
}

fn render(settings: &[&SettingDefinition]) -> String {
    let mut text = SCOPES.to_owned();
    for section in settings.chunk_by(|one, next| one.section == next.section) {
        text.push_str(&format!("\n{}\n", section[0].section));
        for setting in section {
            let default = setting.default.map(|default| format!(" [{default}]")).unwrap_or_default();
            text.push_str(&format!("  {}{default} ({})\n", setting.name, setting.scope.as_str()));
            for line in wrapped(&setting.help, WIDTH - 6) {
                text.push_str(&format!("      {line}\n"));
            }
        }
    }
    text
}

/// Wraps text at word boundaries into lines of at most `width` characters.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| line.chars().count() + 1 + word.chars().count() <= width) {
            Some(line) => {
                line.push(' ');
                line.push_str(word);
            }
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_settings_are_listed_and_can_be_filtered_by_a_word() {
        let all: Vec<&SettingDefinition> = definitions().iter().collect();
        let text = render(&all);
        for setting in definitions() {
            assert!(text.contains(&format!("\n  {}", setting.name)), "{}", setting.name);
        }
        assert!(text.lines().all(|line| line.chars().count() <= 120), "{text}");
        let some: Vec<&str> = definitions()
            .iter()
            .filter(|setting| matches_word(setting, "docker"))
            .map(|setting| setting.name)
            .collect();
        assert_eq!(some, ["docker-host"]);
    }
}
