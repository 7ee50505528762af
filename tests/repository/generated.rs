//! Checks that the files of `src/generate/run` are up to date, without compiling their generator.

use std::path::Path;
use std::process::Command;

use regex::Regex;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Returns the first group of each match of `pattern` in a file of the repository. There must be a match.
fn captures(file: &str, pattern: &str) -> Vec<String> {
    let text = std::fs::read_to_string(Path::new(ROOT).join(file)).expect("a file");
    let regex = Regex::new(pattern).expect("a regular expression");
    let found = Vec::from_iter(regex.captures_iter(&text).map(|groups| groups[1].to_owned()));
    assert!(!found.is_empty(), "{file} has no match of {pattern}");
    found
}

#[test]
fn generated_files_and_their_sources_are_unchanged_since_the_generator_ran() {
    let mut command = Command::new("sha256sum");
    command.args(["--check", "--strict", "--quiet", "checksums.txt"]);
    command.current_dir(Path::new(ROOT).join("src/generate"));
    let output = command.output().expect("sha256sum is installed");
    assert!(output.status.success(), "run src/generate/run: {output:?}");
}

#[test]
fn the_workspace_has_only_the_k8s_openapi_of_the_generator() {
    let manifest = "src/generate/Cargo.toml";
    let advice = "see docs/internals/extending.md#update-generated-files";

    let locked = captures("Cargo.lock", r#"name = "k8s-openapi"\nversion = "(.+)""#);
    assert_eq!(locked, captures(manifest, r#"\nk8s-openapi = .*"=([0-9.]+)""#), "{advice}");

    let feature = r#"\nk8s-openapi = .*"(v1_[0-9]+)""#;
    assert_eq!(captures("Cargo.toml", feature), captures(manifest, feature), "{advice}");
}
