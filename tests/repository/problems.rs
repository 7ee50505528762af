//! Checks that every problem code is in use, and that the troubleshooting guide describes exactly these codes.

use std::collections::BTreeSet;
use std::path::Path;

use problem::Code;
use regex::Regex;

use crate::documentation::files;

const GUIDE: &str = "docs/runbooks/troubleshooting.md";

fn read(path: &Path) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect("a text file")
}

/// Returns the title and the text of each third-level section, except those of alerts.
fn code_sections(page: &str) -> Vec<(&str, &str)> {
    let chapters = page.split("\n## ").filter(|chapter| !chapter.starts_with("Alerts\n"));
    let sections = chapters.flat_map(|chapter| chapter.split("\n### ").skip(1));
    sections.map(|section| section.split_once('\n').unwrap_or((section, ""))).collect()
}

fn is_product_source(path: &Path) -> bool {
    let is_test = path.iter().any(|part| part == "tests" || part.to_string_lossy().ends_with("tests.rs"));
    !is_test && path.extension().is_some_and(|extension| extension == "rs")
}

#[test]
fn a_section_ends_at_the_next_heading() {
    let page = "# Guide\n## Nodes\nIntroduction\n### A\nText\n### B\n\n## Alerts\n### C\nText\n";
    assert_eq!(code_sections(page), [("A", "Text"), ("B", "")]);
}

#[test]
fn the_guide_has_one_section_for_each_code() {
    let page = read(Path::new(GUIDE));
    let mut missing = BTreeSet::from_iter(Code::ALL.iter().map(|code| code.as_str()));
    for (title, text) in code_sections(&page) {
        assert!(missing.remove(title), "{GUIDE}: the section {title} is repeated, or names no code");
        assert!(!text.trim().is_empty(), "{GUIDE}: the section {title} is empty");
    }
    assert!(missing.is_empty(), "{GUIDE} needs a section `### CODE` for each of {missing:?}");
}

#[test]
fn the_product_uses_every_code() {
    let test_module = Regex::new(r"(?m)^(pub\S* )?mod tests \{").expect("a regular expression");
    let mention = Regex::new(r"\bCode::(\w+)").expect("a regular expression");
    let mut unused = BTreeSet::from_iter(Code::ALL.iter().map(|code| code.as_str()));
    for path in files(Path::new("src")).into_iter().filter(|path| is_product_source(path)) {
        let text = read(&path);
        let end = test_module.find(&text).map_or(text.len(), |found| found.start());
        let lines = text[..end].lines().filter(|line| line.contains("Code::") && !line.trim_start().starts_with("//"));
        for found in lines.flat_map(|line| mention.captures_iter(line)) {
            unused.remove(&found[1]);
        }
    }
    assert!(unused.is_empty(), "outside tests, nothing names these as `Code::NAME`: {unused:?}");
}
