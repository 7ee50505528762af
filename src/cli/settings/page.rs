//! Generates the reference page `docs/settings.md` from the settings table. Only compiled for the test that keeps that
//! file up to date.

use super::{ALL, SettingGroup, env_var_name};

/// Returns the Markdown text of the settings reference page.
pub fn page() -> String {
    let mut page = String::from(
        "# Settings\n\n\
         Generated from the table in `src/cli/settings/mod.rs`; change it there and run `HACTL_UPDATE=1 cargo test settings_page`.\n\n\
         Each setting is a flag of `hactl run`, `hactl cluster init` and `hactl cluster join`, an environment variable, and\n\
         a key of the settings file (`/etc/hactl/hactl.yaml`, or `--config FILE`). Precedence: flag, variable, file, what\n\
         `init` or `join` recorded in the data dir, default. An unknown or invalid value prevents startup, and the error\n\
         names its line. So does changing a setting that `init` fixed.\n\n\
         ```yaml\n# /etc/hactl/hactl.yaml\nlog: info\nnode-memory: 6GiB\n```\n",
    );
    for (group, title) in [
        (SettingGroup::Machine, "The process"),
        (SettingGroup::Cluster, "The cluster"),
        (SettingGroup::Master, "A master"),
        (SettingGroup::Node, "A node"),
    ] {
        page.push_str(&format!("\n## {title}\n\n| Setting | Variable | Default | Meaning |\n|---|---|---|---|\n"));
        for setting in ALL.iter().filter(|setting| setting.group == group) {
            let default = if setting.default.is_empty() { String::new() } else { format!("`{}`", setting.default) };
            page.push_str(&format!(
                "| `--{}` | `{}` | {default} | {} |\n",
                setting.name,
                env_var_name(setting.name),
                setting.help
            ));
        }
    }
    page
}

#[cfg(test)]
mod tests {
    #[test]
    fn settings_page_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/settings.md");
        let page = super::page();
        if std::env::var_os("HACTL_UPDATE").is_some() {
            std::fs::write(path, &page).expect("write the page");
        }
        let current = std::fs::read_to_string(path).unwrap_or_default();
        assert!(current == page, "docs/settings.md is out of date; run HACTL_UPDATE=1 cargo test settings_page");
    }
}
