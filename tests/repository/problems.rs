//! Checks that every problem code is in use.

use std::collections::BTreeSet;
use std::path::Path;

use problem::Code;
use regex::Regex;

use crate::documentation::files;

fn read(path: &Path) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect("a text file")
}

fn is_product_source(path: &Path) -> bool {
    let is_test = path.iter().any(|part| part == "tests" || part.to_string_lossy().ends_with("tests.rs"));
    !is_test && path.extension().is_some_and(|extension| extension == "rs")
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
