//! Compares the requests and output of each supported kubectl version with the transcripts in `tests/golden/kubectl`.
//!
//! `HACTL_UPDATE=1 cargo test --test kubectl` records the transcripts again; check every change against what Kubernetes
//! prints. `HACTL_TRANSCRIPT=pods` runs only that file.
//!
//! The kubectl versions run in parallel. Each runs the transcripts in turn, each in its own namespace. Commands can use
//! `NS`, that namespace, also as a prefix for cluster-scoped names; `NODE`, a node that no other version uses; and
//! `eventually COMMAND`, which repeats a command until it succeeds and fails after two minutes. With `>/dev/null` it
//! only waits: neither its requests nor its output are recorded.

#![allow(clippy::disallowed_methods, reason = "tests need no supervision or durability")]

mod normalize;
#[path = "../support/mod.rs"]
mod support;
mod transcript;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::support::tools::TestToolsImage;
use crate::support::{KUBECTL_ENV, LocalTestCluster, kubectls, run, text};
use crate::transcript::{KubectlCommandRecording, KubectlTranscriptCase};

const RELEASES: &[&str] = &["1.29", "1.31", "1.33"];
const COMMAND_TIMEOUT: &str = "300s";
const EVENTUALLY: &str = "#!/bin/sh
end=$(($(date +%s) + 120))
tenths=1
until \"$@\" >$HOME/last 2>&1; do
    [ $(date +%s) -le $end ] || { echo \"timed out: $*\"; cat $HOME/last; exit 1; } >&2
    sleep $((tenths / 10)).$((tenths % 10))
    [ $tenths -ge 16 ] || tenths=$((tenths * 2))
done
cat $HOME/last
";

/// One kubectl version, with its own home directory and node.
struct Kubectl<'a> {
    name: &'a str,
    home: PathBuf,
    node: String,
    kubeconfig: PathBuf,
}

impl<'a> Kubectl<'a> {
    fn new(local: &LocalTestCluster, name: &'a str, program: &Path, node: String) -> Self {
        let home = local.dir().join(format!("kubectl-{name}"));
        let bin = home.join("bin");
        std::fs::create_dir_all(&bin).expect("a directory");
        // At this verbosity kubectl logs its requests.
        let logging = format!("#!/bin/sh\nexec {} -v=6 \"$@\"\n", program.display());
        for (file, script) in [("kubectl", logging.as_str()), ("eventually", EVENTUALLY)] {
            std::fs::write(bin.join(file), script).expect("written");
            std::fs::set_permissions(bin.join(file), PermissionsExt::from_mode(0o755)).expect("executable");
        }
        let release = Self { name, home, node, kubeconfig: local.kubeconfig() };
        // Fill the discovery cache, so that discovery requests do not appear in the transcripts.
        release.shell("kubectl api-resources");
        release
    }

    /// Runs a shell command, and returns its output and exit code.
    fn shell(&self, command: &str) -> (String, i32) {
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::new("timeout")
            .args([COMMAND_TIMEOUT, "sh", "-c", &format!("exec 2>&1\n{command}")])
            .current_dir(&self.home)
            .env("PATH", format!("{}:{path}", self.home.join("bin").display()))
            .env("HOME", &self.home)
            .env("KUBECONFIG", &self.kubeconfig)
            .env("NODE", &self.node)
            .envs(KUBECTL_ENV)
            .stdin(Stdio::null())
            .output()
            .expect("run sh");
        (text(&output.stdout), output.status.code().unwrap_or(-1))
    }

    fn run(&mut self, transcript: &str, cases: &[KubectlTranscriptCase]) -> Vec<KubectlCommandRecording> {
        let namespace = format!("{transcript}-{}", self.name.replace('.', ""));
        let kubeconfig = self.home.join(transcript);
        std::fs::copy(&self.kubeconfig, &kubeconfig).expect("copied");
        let shared = std::mem::replace(&mut self.kubeconfig, kubeconfig);
        let (printed_text, code) = self.shell(&format!(
            "kubectl create namespace {namespace} && kubectl config set-context --current --namespace {namespace} &&
             eventually kubectl get serviceaccount/default configmap/kube-root-ca.crt"
        ));
        assert_eq!(code, 0, "{printed_text}");
        let replacements = [(namespace.clone(), "NS"), (self.home.display().to_string(), "HOME")];
        let seen = cases.iter().filter_map(KubectlTranscriptCase::command).map(|command| {
            let (printed, code) = self.shell(&format!("NS={namespace}\n{command}"));
            let (printed, requests) = normalize::requests(&printed);
            let mut output = normalize::lines(&printed, &replacements);
            output.extend((code != 0).then(|| format!("exit {code}")));
            KubectlCommandRecording {
                requests: requests
                    .iter()
                    .map(|request| normalize::replace_variable_parts(request, &replacements))
                    .collect(),
                output,
            }
        });
        let seen = seen.collect();
        self.shell(&format!("kubectl delete namespace {namespace} --wait=false"));
        self.kubeconfig = shared;
        seen
    }
}

/// Returns the paths of the transcripts to run, by name.
fn transcripts() -> BTreeMap<String, PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/kubectl");
    let only = std::env::var("HACTL_TRANSCRIPT").ok();
    let files = std::fs::read_dir(dir).expect("a directory").map(|file| file.expect("a file").path());
    let named = files.filter(|file| file.extension().is_some_and(|kind| kind == "txt")).map(|file| {
        let name = file.file_stem().expect("a name").to_string_lossy().into_owned();
        (name, file)
    });
    named.filter(|(name, _)| only.as_ref().is_none_or(|only| only == name)).collect()
}

/// Returns the installed kubectl binaries that have recorded transcripts, by version.
fn programs() -> BTreeMap<&'static str, PathBuf> {
    let release = |program: &Path| {
        let printed_text = run(&program.display().to_string(), &["version", "--client"]);
        RELEASES.iter().find(|release| printed_text.contains(&format!("v{release}."))).copied()
    };
    let mut found: BTreeMap<_, _> =
        kubectls().into_iter().filter_map(|program| Some((release(&program)?, program))).collect();
    if found.is_empty() {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("kubectl");
        run("sh", &[concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/install-kubectl"), &dir.display().to_string()]);
        let program = dir.join("kubectl");
        found.extend(release(&program).map(|release| (release, program)));
    }
    assert!(
        !found.is_empty(),
        "no kubectl of {RELEASES:?} is here; HACTL_KUBECTL_DIR names where they are, as kubectl.1.33"
    );
    found
}

/// Returns the difference between the recorded and the current transcript, as `diff -u` prints it.
fn difference(dir: &Path, recorded: &Path, now: &str) -> String {
    let file = dir.join("now.txt");
    std::fs::write(&file, now).expect("written");
    let output =
        Command::new("diff").args(["-u", "--label", "recorded", "--label", "now"]).args([recorded, &file]).output();
    text(&output.expect("run diff").stdout)
}

#[test]
fn requests_and_output_match_the_recorded_transcripts() {
    let _tools = TestToolsImage::load();
    let programs = programs();
    let local = LocalTestCluster::up(1, programs.len());
    let files = transcripts();
    let mut parsed: BTreeMap<&str, Vec<KubectlTranscriptCase>> = BTreeMap::new();
    for (name, file) in &files {
        parsed.insert(name, transcript::parse(&std::fs::read_to_string(file).expect("a transcript"), RELEASES));
    }

    // All scripts are written before any thread forks. One that a child holds open for writing cannot be executed.
    let mut releases = Vec::new();
    for (at, (name, program)) in programs.into_iter().enumerate() {
        releases.push(Kubectl::new(&local, name, &program, format!("node-{}", at + 1)));
    }

    let seen: Vec<(&str, Vec<Vec<KubectlCommandRecording>>)> = std::thread::scope(|scope| {
        let parsed = &parsed;
        let start = |mut release: Kubectl<'static>| {
            scope.spawn(move || (release.name, parsed.iter().map(|(name, cases)| release.run(name, cases)).collect()))
        };
        let running: Vec<_> = releases.into_iter().map(start).collect();
        running.into_iter().map(|one| one.join().expect("no panic")).collect()
    });
    let mut differences = String::new();
    for (at, (name, mut cases)) in parsed.into_iter().enumerate() {
        for (release, seen) in &seen {
            for (case, seen) in cases.iter_mut().filter(|case| case.command().is_some()).zip(&seen[at]) {
                case.recordings.insert((*release).to_owned(), seen.clone());
            }
        }
        let now = transcript::render(&cases);
        if std::env::var_os("HACTL_UPDATE").is_some() {
            std::fs::write(&files[name], now).expect("recorded");
        } else {
            let difference = difference(local.dir(), &files[name], &now);
            if !difference.is_empty() {
                differences.push_str(&format!("--- {name}\n{difference}"));
            }
        }
    }
    assert!(differences.is_empty(), "{differences}\nHACTL_UPDATE=1 records it; but what does Kubernetes print?");
}
