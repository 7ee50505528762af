//! Checks that a test expects every problem code.

use std::collections::BTreeSet;
use std::path::Path;

use problem::Code;
use regex::Regex;

use crate::documentation::files;

fn read(path: &Path) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect("a text file")
}

/// Returns the test code of a Rust file: all of a file of tests, and otherwise the module `tests` at its end.
fn test_code<'a>(path: &Path, text: &'a str) -> &'a str {
    if path.iter().any(|part| part == "tests" || part.to_string_lossy().ends_with("tests.rs")) {
        return text;
    }
    text.split_once("mod tests {").map_or("", |(_, module)| module)
}

/// A unit test expects a code as `Code::NAME`, or after a severity as in `"Outage NAME"`. The argument of
/// `Problem::new` is an input, and does not count.
///
/// This check reads only text. It cannot see whether a detector raises the code, so a code that a test passes to its
/// own helper as an input counts too.
#[test]
fn a_unit_test_expects_every_code() {
    let input = Regex::new(r"Problem::new\(\s*[\w:]+").expect("a regular expression");
    let expectation =
        Regex::new(r"\b(?:Code::|Notice |Warning |Degraded |Outage )(\w+)").expect("a regular expression");
    let mut untested = BTreeSet::from_iter(Code::ALL.iter().map(|code| code.as_str()));
    for path in files(Path::new("src")) {
        if path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        let text = read(&path);
        let tests = input.replace_all(test_code(&path, &text), "");
        for found in expectation.captures_iter(&tests) {
            untested.remove(&found[1]);
        }
    }
    assert!(untested.is_empty(), "add a unit test in which the detector raises each of these codes: {untested:?}");
}
