//! Checks that `make cluster`, `make test` and the tests of a single package share their compiled libraries; see
//! `tests/workspace-hack`.

use std::collections::BTreeSet;
use std::process::Command;

/// Returns a line with the name, version and features of each crate that `cargo tree` lists with `arguments`.
fn crates(arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix=none", "--color=never", "--format={p} {f}"])
        .args(arguments)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        // sudo resets the PATH, in which cargo would look for the compiler.
        .env("RUSTC", std::path::Path::new(env!("CARGO")).with_file_name("rustc"))
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8(output.stdout).expect("UTF-8");
    text.lines().filter(|line| !line.is_empty()).map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn every_selection_of_packages_enables_the_same_features() {
    let members = crates(&["--workspace", "--depth=0"]);
    assert_eq!(crates(&["--depth=0"]), members, "default-members must list every member");

    let mut selections = vec!["--edges=no-dev".to_owned()];
    for member in &members {
        let (name, _) = member.split_once(' ').expect("a name and a version");
        selections.push(format!("--package={name}"));
    }

    let tested = crates(&["--workspace"]);
    for selection in selections {
        let compiled_again = &crates(&[&selection]) - &tested;
        assert!(
            compiled_again.is_empty(),
            "with {selection}, these crates lack features that `cargo tree --edges=features --invert CRATE` shows; \
             enable them in tests/workspace-hack/Cargo.toml: {compiled_again:#?}"
        );
    }
}

#[test]
fn the_optimized_binary_has_no_feature_for_tests() {
    let shipped = crates(&["--package=hactl", "--edges=normal"]);
    for (name, feature) in [("tokio ", "test-util"), ("state ", "visits"), ("state ", "mutants")] {
        let line = shipped.iter().find(|line| line.starts_with(name)).expect(name);
        let features = line.rsplit(' ').next().expect("a list of features");
        assert!(!features.contains(feature), "{line}");
    }
}
