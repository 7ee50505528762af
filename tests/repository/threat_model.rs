//! Checks that each section of the threat model names tests, and that those tests exist.

use std::collections::BTreeSet;
use std::path::Path;

use regex::Regex;

use crate::documentation::files;
use crate::source::root;

/// Returns the names of the functions in `source` that have a test attribute.
fn test_names(source: &str) -> BTreeSet<String> {
    let test = Regex::new(r"#\[(?:tokio::)?test\b.*\n(?:\s*#\[.*\n)*\s*(?:async )?fn (\w+)").expect("a pattern");
    test.captures_iter(source).map(|found| found[1].to_owned()).collect()
}

/// Returns what is wrong with the names in `page` between "Tests:" and the end of a paragraph.
fn violations(page: &str, tests: &BTreeSet<String>) -> Vec<String> {
    let name = Regex::new("`([a-z0-9]+(?:_[a-z0-9]+)+)`").expect("a pattern");
    let mut violations = Vec::new();
    for section in page.split("\n## ") {
        let paragraphs = section.split("\n\n").filter_map(|paragraph| Some(paragraph.split_once("Tests:")?.1));
        let named = paragraphs.flat_map(|paragraph| name.captures_iter(paragraph));
        let mut named = Vec::from_iter(named.map(|found| found[1].to_owned()));
        if named.is_empty() {
            violations.push(format!("the section {:?} names no test", section.lines().next().unwrap_or_default()));
        }

        named.retain(|test| !tests.contains(test));
        violations.extend(named.iter().map(|test| format!("there is no test {test}")));
    }
    violations
}

#[test]
fn missing_tests_are_recognized() {
    let tests = test_names("#[test]\nfn is_sync() {}\n#[tokio::test]\nasync fn is_async() {}\nfn a_helper() {}\n");
    let page = "# Title\n\nTests: `is_sync`, with `hostPath`:\n`is_async`, `a_helper`.\n\n## Other\n\n`is_sync`\n";
    assert_eq!(violations(page, &tests), ["there is no test a_helper", "the section \"Other\" names no test"]);
}

#[test]
fn the_tests_that_the_threat_model_names_exist() {
    let read = |path: &Path| std::fs::read_to_string(root().join(path)).expect("a file");
    let mut sources = files(Path::new(""));
    sources.retain(|path| path.extension().is_some_and(|kind| kind == "rs"));
    let tests = test_names(&String::from_iter(sources.iter().map(|path| read(path))));

    let violations = violations(&read(Path::new("docs/reference/threat-model.md")), &tests);
    assert!(violations.is_empty(), "update docs/reference/threat-model.md:\n{}", violations.join("\n"));
}
