//! Generates the reference page `docs/reference/commands.md` from the help. Only compiled for the test that keeps that
//! file up to date.

use clap::{Arg, Command, CommandFactory};

const INTRODUCTION: &str = "# Commands

`hactl COMMAND --help` and `man hactl-COMMAND` show the same text as this page. It is generated from the help in `src/cli/`;
change it there and run `HACTL_UPDATE=1 cargo test -p hactl --lib commands_page`.

hactl includes the most common commands of kubectl, so that you can work on a machine without it. `get`, `describe`, `apply` and `delete`
also work on custom resources. Use kubectl for everything else, such as `scale`, `set`, `rollout undo`, `top`, `events`, `drain` and `edit`.

## Cluster access

Commands that connect to a cluster share these flags. On a master, run them as root and they need no kubeconfig.
See also the [environment variables](environment.md).

";

/// The heading of the help for the flags that the page lists only once.
const ACCESS_HEADING: &str = "Cluster access";
/// The heading of the help for the flags that the page of settings describes.
const SETTINGS_HEADING: &str = "Settings";

/// A flag that at least this many commands have with the same description is described only once.
const MIN_SHARING_COMMANDS: usize = 5;

/// Escapes what Markdown would take for HTML or emphasis outside code spans, and ends the text with a full stop.
fn prose(text: &str) -> String {
    let mut parts = Vec::from_iter(text.trim().trim_suffix('.').split('`').map(str::to_owned));
    for part in parts.iter_mut().step_by(2) {
        *part = part.replace('<', "\\<").replace('*', "\\*");
    }
    parts.join("`") + "."
}

/// Returns the list item that describes an argument or a flag.
fn list_item(argument: &Arg) -> String {
    let short = argument.get_short().filter(|_| argument.get_long().is_some());
    let short = short.map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut help = argument.get_help().map(ToString::to_string).unwrap_or_default();

    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values = Vec::from_iter(values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()));
        if values.iter().any(|value| !help.contains(value)) {
            help.push_str(&format!(" [values: {}]", values.join(", ")));
        }
        let defaults = Vec::from_iter(argument.get_default_values().iter().map(|value| value.to_string_lossy()));
        if !defaults.is_empty() && !argument.is_hide_default_value_set() {
            help.push_str(&format!(" [default: {}]", defaults.join(",")));
        }
    }
    for alias in argument.get_visible_aliases().unwrap_or_default() {
        help.push_str(&format!(" [alias: --{alias}]"));
    }
    format!("- `{short}{argument}`: {}\n", prose(&help))
}

/// Returns the visible arguments of `command` below a `heading` of its help, or those without one.
fn arguments<'a>(command: &'a Command, heading: Option<&str>) -> Vec<&'a Arg> {
    let visible = command.get_arguments().filter(|argument| !argument.is_hide_set() && argument.get_id() != "help");
    visible.filter(|argument| argument.get_help_heading() == heading).collect()
}

/// Returns the visible commands below `parent`, in the order of the help.
fn descendants(parent: &Command) -> Vec<&Command> {
    let visible = parent.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help");
    visible.flat_map(|command| std::iter::once(command).chain(descendants(command))).collect()
}

/// Returns the list items of the flags that many of the `commands` have, each once.
fn shared_flags(commands: &[&Command]) -> Vec<String> {
    let all = commands.iter().flat_map(|command| arguments(command, None));
    let items = Vec::from_iter(all.filter(|argument| !argument.is_positional()).map(list_item));
    let mut shared = Vec::new();
    for item in &items {
        if !shared.contains(item) && items.iter().filter(|other| *other == item).count() >= MIN_SHARING_COMMANDS {
            shared.push(item.clone());
        }
    }
    shared
}

/// Returns the usage of `command` and the list of its arguments, in which the `shared` flags are only named.
fn usage_and_arguments(command: &Command, shared: &[String]) -> String {
    let usage = command.clone().render_usage().to_string();
    let usage = usage.lines().next().unwrap_or_default().trim_prefix("Usage: ");

    let mut items = String::new();
    let mut references = Vec::new();
    for argument in arguments(command, None) {
        let item = list_item(argument);
        match argument.get_long() {
            Some(name) if shared.contains(&item) => references.push(format!("[`--{name}`](#shared-flags)")),
            _ => items.push_str(&item),
        }
    }
    if !arguments(command, Some(ACCESS_HEADING)).is_empty() {
        references.push("[cluster access](#cluster-access)".to_owned());
    }
    if !arguments(command, Some(SETTINGS_HEADING)).is_empty() {
        references.push("[`--config` and all settings](settings.md)".to_owned());
    }
    if !references.is_empty() {
        items.push_str(&format!("- {}\n", references.join(", ")));
    }

    let separator = if items.is_empty() { "" } else { "\n" };
    format!("\nUsage: `{usage}`\n{separator}{items}")
}

/// Returns the section of one command.
fn section(command: &Command, shared: &[String]) -> String {
    let path = command.get_bin_name().expect("the command is built");
    for heading in command.get_arguments().filter_map(Arg::get_help_heading) {
        assert!([ACCESS_HEADING, SETTINGS_HEADING].contains(&heading), "the page lacks `{heading}` of `{path}`");
    }

    let level = "#".repeat(path.split(' ').count());
    let about = command.get_long_about().or(command.get_about()).expect("every command has a description");
    let mut text = format!("\n{level} {path}\n\n{}\n", prose(&about.to_string()));
    if !command.is_subcommand_required_set() {
        text.push_str(&usage_and_arguments(command, shared));
    }

    let after_help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (notes, examples) = after_help.split_once("Examples:\n").unwrap_or((after_help.as_str(), ""));
    if !notes.is_empty() {
        text.push_str(&format!("\n{}\n", prose(notes)));
    }
    if !examples.is_empty() {
        let lines = Vec::from_iter(examples.lines().map(str::trim).filter(|line| !line.is_empty()));
        text.push_str(&format!("\n```sh\n{}\n```\n", lines.join("\n")));
    }
    text
}

/// Returns the Markdown text of the command reference.
fn page() -> String {
    let mut root = super::HactlCli::command();
    root.build();
    let commands = descendants(&root);
    let shared = shared_flags(&commands);

    let mut page = INTRODUCTION.to_owned();
    let get = root.find_subcommand("get").expect("`hactl get` exists");
    page.extend(arguments(get, Some(ACCESS_HEADING)).into_iter().map(list_item));
    page.push_str("\n## Shared flags\n\nThese flags mean the same for each command that links here.\n\n");
    page.push_str(&shared.concat());
    page.extend(commands.iter().map(|command| section(command, &shared)));
    page
}

#[test]
fn commands_page_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/commands.md");
    let page = page();
    if std::env::var_os("HACTL_UPDATE").is_some() {
        std::fs::write(path, &page).expect("write the page");
    }
    let current = std::fs::read_to_string(path).expect("read the page");
    assert!(
        current == page,
        "docs/reference/commands.md is out of date; run HACTL_UPDATE=1 cargo test -p hactl --lib commands_page"
    );
}
