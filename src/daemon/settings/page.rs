//! Generates the reference page `docs/reference/settings.md`. Only compiled for the test that keeps that file up to date.

use super::definitions;

const INTRODUCTION: &str = "# Settings

Generated from the struct in `src/settings/fields.rs`; change it there and run
`HACTL_UPDATE=1 cargo test -p daemon settings_page`.

| Scope | Where the value comes from |
|---|---|
| cluster | The ConfigMap `kube-system/hactl-settings`, which `hactl settings set` changes. `init` seeds it |
| node | The machine's own value, or else that ConfigMap's default for all machines |
| machine | Only the machine's own value |

*Fixed* means that only `init` sets the value. *Restart* means that a change takes effect when hactl restarts.

A machine's own values come from, in this order: a flag (`--max-pods`), a variable (`HACTL_MAX_PODS`), the file
`/etc/hactl/hactl.yaml` (or `--config FILE`), and the flags given to `init` or `join`. An unknown or invalid value
prevents startup, and the error names its line. Durations, sizes and percentages always need a unit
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
        page.push_str(&format!("\n## {title}\n\n| Setting | Scope | Default | Meaning |\n|---|---|---|---|\n"));
        for setting in section {
            let default = setting.default.map(|default| format!("`{default}`")).unwrap_or_default();
            let name = setting.name;
            let mut scope = setting.scope.as_str().to_owned();
            scope.extend(setting.is_immutable.then_some(", fixed"));
            scope.extend(setting.needs_restart.then_some(", restart"));
            let help = &setting.help;
            page.push_str(&format!("| `{name}` | {scope} | {default} | {help} |\n"));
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
