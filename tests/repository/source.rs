//! Checks rules about the source code: the order of crate dependencies, module documentation, forbidden markers and
//! locked test packages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use regex::Regex;
use serde_json::Value;

use crate::documentation::files;

pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).expect("a folder").flatten() {
        let path = entry.path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|kind| kind == "rs") {
            found.push(path);
        }
    }
}

fn all_sources() -> Vec<PathBuf> {
    let mut found = Vec::new();
    for dir in ["src", "tests", "chaos"] {
        sources(&root().join(dir), &mut found);
    }
    found
}

/// The workspace crates on which each crate may depend, besides `problem`.
pub const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("problem", &[]),
    ("base", &[]),
    ("objects", &[]),
    ("routing", &[]),
    ("settings", &["objects"]),
    ("state", &[]),
    ("control", &["objects", "routing", "settings", "state"]),
    ("replica", &["control", "objects", "state"]),
    ("rpc", &["base", "routing"]),
    ("consensus", &["base", "control", "replica", "rpc", "state"]),
    ("apiserver", &["base", "control", "objects", "replica", "state"]),
    ("cloud", &["base", "control", "objects", "replica", "rpc", "state"]),
    (
        "master",
        &[
            "apiserver",
            "base",
            "cloud",
            "consensus",
            "control",
            "objects",
            "replica",
            "routing",
            "rpc",
            "settings",
            "state",
        ],
    ),
    ("kubelet", &["base", "objects", "rpc", "state"]),
    ("edge", &["base", "routing", "rpc"]),
    ("proxy", &["base", "edge", "objects", "rpc"]),
    ("daemon", &["base", "cloud", "control", "kubelet", "master", "objects", "proxy", "rpc", "settings", "state"]),
];

/// Heavy dependencies, each with the only crates that may depend on it.
const ONLY_IN: &[(&str, &[&str])] = &[
    ("openraft", &["consensus"]),
    ("rocksdb", &["consensus"]),
    ("bollard", &["kubelet"]),
    ("aws-config", &["cloud"]),
    ("azure_identity", &["cloud"]),
    ("google-cloud-auth", &["cloud"]),
    ("k8s-pb", &["apiserver"]),
    ("kube", &["hactl", "hactl-bench", "chaos"]),
];

/// Returns the names of a manifest's dependencies and build dependencies.
fn dependencies(manifest: &Path) -> BTreeSet<String> {
    let text = std::fs::read_to_string(manifest).expect("a manifest");
    let mut inside = false;
    let mut names = BTreeSet::new();
    for line in text.lines() {
        if line.starts_with('[') {
            inside = line == "[dependencies]" || line == "[build-dependencies]";
        } else if inside && !line.starts_with('#') {
            names.extend(line.split(['.', ' ', '=']).next().filter(|name| !name.is_empty()).map(str::to_owned));
        }
    }
    names
}

#[test]
fn crate_dependencies_follow_the_layering() {
    let mut manifests: BTreeMap<&str, PathBuf> =
        MAY_IMPORT.iter().map(|(name, _)| (*name, root().join("src").join(name).join("Cargo.toml"))).collect();
    manifests.insert("hactl", root().join("Cargo.toml"));
    manifests.insert("hactl-bench", root().join("src/bench/Cargo.toml"));
    manifests.insert("chaos", root().join("chaos/Cargo.toml"));
    let ours: BTreeSet<&str> = MAY_IMPORT.iter().map(|(name, _)| *name).collect();
    let lab = dependencies(&root().join("tests/lab/Cargo.toml"));
    assert!(!lab.iter().any(|import| ours.contains(import.as_str())), "the lab knows hactl only as a program");
    for (name, manifest) in &manifests {
        let dependencies = dependencies(manifest);
        if let Some((_, allowed)) = MAY_IMPORT.iter().find(|(known, _)| known == name) {
            for import in dependencies.iter().filter(|import| ours.contains(import.as_str())) {
                assert!(import == "problem" || allowed.contains(&import.as_str()), "{name} must not import {import}");
            }
        }
        for (heavy, homes) in ONLY_IN {
            assert!(
                !dependencies.contains(*heavy) || homes.contains(name),
                "{heavy} belongs to {homes:?}, not to {name}"
            );
        }
    }
}

#[test]
fn pure_crates_depend_on_no_runtime_or_randomness() {
    for name in ["problem", "objects", "routing", "settings", "state", "control"] {
        let dependencies = dependencies(&root().join("src").join(name).join("Cargo.toml"));
        for banned in ["tokio", "rand", "tonic", "reqwest"] {
            assert!(!dependencies.contains(banned), "{name} is pure and must not use {banned}");
        }
        assert!(root().join("src").join(name).join("clippy.toml").exists(), "{name} has its list of banned things");
    }
}

#[test]
fn only_its_own_folder_of_the_kubelet_names_docker() {
    // The lines that select the runtime, and names that do not depend on it: Docker Hub, the formats of pull Secrets,
    // and the bridge of any Docker Engine on the machine.
    const ALLOWED: &[(&str, &[&str])] = &[
        ("runtime/mod.rs", &["pub mod docker;"]),
        ("runtime/select.rs", &["docker::DockerRuntime", "DockerRuntime::new", "docker::remove_log_files"]),
        (
            "runtime/images/registry.rs",
            &["docker.io", "dockerconfigjson", "dockercfg", "Docker configuration", "DockerConfig"],
        ),
        ("host/interfaces.rs", &["\"docker\""]),
    ];
    let kubelet = root().join("src/kubelet");
    let mut found = Vec::new();
    sources(&kubelet, &mut found);
    for path in found {
        let name = path.strip_prefix(&kubelet).expect("a file of the kubelet");
        if name.starts_with("runtime/docker") || name.iter().any(|part| part == "tests" || part == "tests.rs") {
            continue;
        }
        let allowed = ALLOWED.iter().filter(|(file, _)| name == Path::new(file)).flat_map(|(_, words)| *words);
        let text = std::fs::read_to_string(&path).expect("a source");
        let code = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        for line in code.filter(|line| !line.trim_start().starts_with("//")) {
            let rest = allowed.clone().fold(line.to_owned(), |rest, word| rest.replace(word, "")).to_lowercase();
            assert!(!rest.contains("docker") && !rest.contains("bollard"), "{}: {line}", name.display());
        }
    }
}

#[test]
fn objects_that_configure_hactl_are_declared_as_reserved() {
    let fixed_key =
        Regex::new(r#"\b(CONFIG_MAPS|SECRETS)\s*\.key\(\s*("|[\w:]*NAMESPACE\b)"#).expect("a regular expression");
    let mut found = Vec::new();
    sources(&root().join("src"), &mut found);
    for path in found {
        let name = path.strip_prefix(root()).expect("a file of the repository");
        if name.iter().any(|part| part == "tests" || part == "tests.rs") {
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("a source");
        let code = text.split("mod tests {").next().unwrap_or_default();
        assert!(!fixed_key.is_match(code), "{}: declare the object in control/object/reserved.rs", name.display());
    }
}

#[test]
fn every_module_has_a_doc_comment() {
    // A `tests.rs` needs no module comment.
    for path in all_sources().into_iter().filter(|path| !path.ends_with("tests.rs")) {
        let text = std::fs::read_to_string(&path).expect("a source");
        assert!(text.starts_with("//!"), "{} does not open with its purpose (`//!`)", path.display());
    }
}

#[test]
fn the_source_has_no_markers_of_unfinished_work() {
    // Assemble the markers from parts, so that this file does not contain them.
    let marks =
        [["TO", "DO"], ["FIX", "ME"], ["XX", "X"], ["unimplemented", "!("], ["todo", "!("]].map(|mark| mark.concat());
    for path in all_sources() {
        let text = std::fs::read_to_string(&path).expect("a source");
        for mark in &marks {
            assert!(
                !text.contains(mark.as_str()),
                "{} holds {mark}: do it, or say in words what does not work",
                path.display()
            );
        }
    }
}

/// Returns the lines of a repository's file that are neither empty nor comments.
fn code_lines(path: &Path) -> Vec<String> {
    let bytes = std::fs::read(root().join(path)).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let text = String::from_utf8_lossy(&bytes);
    let is_code = |line: &&str| !line.is_empty() && !line.starts_with('#') && !line.starts_with("//");
    text.lines().map(str::trim).filter(is_code).map(str::to_owned).collect()
}

#[test]
fn python_packages_are_locked() {
    let exact = Regex::new(r"^([a-z0-9-]+)(?:\[.+\])?(==[0-9a-z.]+)(?: ;.+)?$").expect("a regular expression");
    let pins = |path: &Path| {
        let mut pins = BTreeSet::new();
        for line in code_lines(path) {
            assert!(exact.is_match(&line), "{}: {line} is not lower-case-name==version", path.display());
            pins.insert(exact.replace(&line, "${1}${2}").into_owned());
        }
        pins
    };

    for path in files(Path::new("tests")) {
        if path.ends_with("requirements.in") || path.to_string_lossy().ends_with("requirements.txt") {
            let locked = pins(&path.with_extension("txt"));
            assert!(pins(&path).is_subset(&locked), "{}: run tests/support/update-locks", path.display());
        }
    }
}

#[test]
fn npm_packages_are_locked() {
    let read = |path: &Path| serde_json::from_str::<Value>(&code_lines(path).concat()).expect("JSON");
    for path in files(Path::new("tests")).into_iter().filter(|path| path.ends_with("package.json")) {
        let lock = read(&path.with_file_name("package-lock.json"));
        let advice = format!("{}: run tests/support/update-locks", path.display());
        assert_eq!(read(&path)["dependencies"], lock["packages"][""]["dependencies"], "{advice}");

        for (name, package) in lock["packages"].as_object().expect("packages") {
            assert!(name.is_empty() || package["integrity"].is_string(), "{name} has no checksum; {advice}");
            assert!(package["resolved"].is_null(), "{name} names a registry; {advice}");
        }
    }
}

#[test]
fn tests_install_packages_only_from_locks() {
    const ALLOWED: &[&str] = &[
        "tests/repository/source.rs",
        "tests/support/install-packages",
        "tests/support/update-locks",
        // `make test` does not run these.
        "tests/e2e/operators/build-image",
        "tests/support/install-conda",
    ];
    let installer = Regex::new(r"\b(pip3?|npm|npx|micromamba)\b").expect("a regular expression");

    for path in ["tests", "chaos"].into_iter().flat_map(|dir| files(Path::new(dir))) {
        let is_program = path.extension().is_none_or(|kind| ["rs", "py", "js", "sh"].iter().any(|code| kind == *code));
        if !is_program || ALLOWED.iter().any(|allowed| path == Path::new(allowed)) {
            continue;
        }
        for line in code_lines(&path) {
            assert!(!installer.is_match(&line), "{}: {line}: use tests/support/install-packages", path.display());
        }
    }
}
