//! Generates the reference page `docs/reference/settings.md`. Only compiled for the test that keeps that file up to date.

use super::definitions;

const INTRODUCTION: &str = "# Settings

Generated from the struct in `src/daemon/settings/fields.rs`; change it there and run
`HACTL_UPDATE=1 cargo test -p daemon settings_page`.

Each setting is a flag of `hactl run`, `hactl cluster init` and `hactl cluster join`, an environment variable, and
a key of the settings file (`/etc/hactl/hactl.yaml`, or `--config FILE`). Precedence: flag, variable, file, what
`init` or `join` recorded in the data dir, default. An unknown or invalid value prevents startup, and the error
names its line. So does changing a setting that `init` fixed. Durations, sizes and percentages always need a unit
(`5s`, `100MiB`, `85%`), also where the Kubernetes flag of the same name takes a plain number.

```yaml
# /etc/hactl/hactl.yaml
log: info
node-memory: 6GiB
```
";

/// Returns the Markdown text of the settings reference page.
fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for section in definitions().chunk_by(|one, next| one.section == next.section) {
        let title = section[0].section;
        page.push_str(&format!("\n## {title}\n\n| Setting | Variable | Default | Meaning |\n|---|---|---|---|\n"));
        for setting in section {
            let default = setting.default.map(|default| format!("`{default}`")).unwrap_or_default();
            let name = setting.name;
            let variable = &setting.variable;
            let help = &setting.help;
            page.push_str(&format!("| `--{name}` | `{variable}` | {default} | {help} |\n"));
        }
    }
    page
}

#[test]
fn settings_page_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/settings.md");
    let page = page();
    if std::env::var_os("HACTL_UPDATE").is_some() {
        std::fs::write(path, &page).expect("write the page");
    }
    let current = std::fs::read_to_string(path).expect("read the page");
    assert!(
        current == page,
        "docs/reference/settings.md is out of date; run HACTL_UPDATE=1 cargo test -p daemon settings_page"
    );
}
