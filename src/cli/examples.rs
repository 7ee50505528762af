//! Test support that checks the examples in the help of `hactl` and `hactl-bench`.

/// Splits an example into words as a shell does, up to a pipe or a redirection.
fn shell_words(line: &str) -> Vec<String> {
    let word = regex::Regex::new(r#"(?:[^\s'"]|'[^']*'|"[^"]*")+"#).expect("a valid pattern");
    let words = word.find_iter(line).map(|word| word.as_str()).take_while(|word| !matches!(*word, "|" | ">"));
    words.skip_while(|word| matches!(*word, "sudo" | "-E")).map(|word| word.replace(['\'', '"'], "")).collect()
}

/// Collects what is wrong with the examples of `command`, which is invoked as `path`, and of its subcommands.
fn check_examples(root: &mut clap::Command, command: &clap::Command, path: &str, faults: &mut Vec<String>) {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let examples = help.split_once("Examples:\n").map_or("", |(_, examples)| examples);
    let lines = examples.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let lines: Vec<&str> = lines.collect();
    let needs_example = path == root.get_name() || !command.has_subcommands();
    if needs_example && !lines.iter().any(|line| line.contains(path)) {
        faults.push(format!("`{path}` has no example"));
    }
    for line in lines {
        match root.try_get_matches_from_mut(shell_words(line)) {
            Err(error) if error.use_stderr() => faults.push(format!("`{line}`: {error}")),
            _ => {}
        }
    }
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        check_examples(root, subcommand, &format!("{path} {}", subcommand.get_name()), faults);
    }
}

/// Asserts that `root` and each of its commands have examples, and that all of them parse.
pub fn assert_valid(root: &clap::Command) {
    let mut faults = Vec::new();
    check_examples(&mut root.clone(), root, root.get_name(), &mut faults);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
