//! Breaks many things at once. The status, `why`, `describe` and the console's API must give the same cause for each,
//! and the remedy must work as it is printed.

mod faults;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use problem::{Code, Problem, Subject};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::faults::{FULL_NAMESPACE, Fault, NAMESPACE, POD_PORT, VICTIM};
use crate::fixtures::pods::KubectlRunner;
use crate::support::status::Status;
use crate::support::tools::TestToolsImage;
use crate::support::{HACTL, KUBECTL_ENV, LocalTestCluster, eventually, kubectl_default, text};

const ALL_CLEAR: &str = "Nothing is wrong";

#[test]
fn every_view_names_the_same_cause_and_its_remedy_works() {
    let _image = TestToolsImage::load();
    // A Gateway needs an address. These are outside the nodes' subnet, so they are not announced.
    let local = LocalTestCluster::up_with(1, 2, &["--load-balancer-pool", "203.0.113.10-20"]);
    local.ok(&["cluster", "enable", "gateway-api"]);
    local.create_namespace(NAMESPACE);
    local.create_namespace(FULL_NAMESPACE);
    faults::write_files(local.dir());
    let kubectl = KubectlRunner(local.kubeconfig());
    kubectl.create(&faults::prerequisites());

    let error = text(&local.hactl(&["why", "deployment/"]).stderr);
    assert!(error.contains("the name is empty"), "{error}");
    let error = text(&local.hactl(&["why", VICTIM]).stderr);
    assert!(error.contains("not found") && error.contains(&format!("`node/{VICTIM}`")), "{error}");

    let table = Vec::from_iter(faults::of_workloads().into_iter().chain(faults::of_routes()));
    kubectl.create(&Vec::from_iter(table.iter().flat_map(|fault| fault.objects.clone())));
    diagnose_and_repair(&local, &table);

    local.ok(&["local", "kill", VICTIM, "--with-pods"]);
    diagnose_and_repair(&local, &[faults::dead_machine()]);

    eventually("the status says that nothing is wrong", || {
        let output = local.hactl(&["cluster", "status", "--strict"]);
        let page = text(&output.stdout);
        let is_clear = page.lines().last().is_some_and(|verdict| verdict.contains(ALL_CLEAR));
        if output.status.success() && is_clear { Ok(()) } else { Err(format!("{page}{}", text(&output.stderr))) }
    });
}

fn diagnose_and_repair(local: &LocalTestCluster, table: &[Fault]) {
    let remedies = wait_for_causes(local, table);
    eventually("the status has one entry for each fault", || check_status(local, table));

    let repaired = check_all(table, |fault| run_remedy(local, fault, &remedies[&fault.subjects[0]]));
    repaired.unwrap_or_else(|errors| panic!("remedies do not run as printed: {errors}"));

    eventually("the remedies have worked", || {
        let objects = read_objects(local)?;
        check_all(table, |fault| fault.subjects.iter().try_for_each(|subject| check_works(&objects, subject)))
    });
    eventually("no view reports a repaired fault", || {
        check_status(local, &[])?;
        let Applications { items } = kubectl_json(local, "get --raw /hactl/v1/applications")?;
        ensure!(items.is_empty(), "the console lists {items:#?}");
        check_all(table, |fault| {
            let problems = why(local, &fault.subjects[0])?;
            ensure!(problems.iter().all(|problem| problem.code != fault.code), "why prints {problems:#?}");
            Ok(())
        })
    });
}

/// Checks every row, and fails with the errors of all that fail.
fn check_all(table: &[Fault], mut check: impl FnMut(&Fault) -> Result<()>) -> Result<()> {
    let mut errors = Vec::new();
    for fault in table {
        if let Err(error) = check(fault) {
            errors.push(format!("--- {} of {}: {error:#}", fault.code, fault.subjects[0]));
        }
    }
    ensure!(errors.is_empty(), "{} of {} rows fail:\n{}", errors.len(), table.len(), errors.join("\n"));
    Ok(())
}

fn read_status(local: &LocalTestCluster) -> Result<Status> {
    hactl_json(local, &["cluster", "status", "-o", "json"])
}

/// Returns the entry of a fault, if it has the expected cause and consequences.
fn entry_of<'a>(status: &'a Status, fault: &Fault) -> Result<&'a Problem> {
    let related = Vec::from_iter(status.problems.iter().filter(|entry| fault.subjects.contains(&entry.subject)));
    let [entry] = related[..] else { bail!("expected one entry, found {related:#?}") };
    let is_cause = entry.subject == fault.subjects[0] && entry.code == fault.code;
    ensure!(is_cause && entry.message.contains(fault.detail), "expected {:?} in {entry:#?}", fault.detail);
    for subject in &fault.subjects[1..] {
        ensure!(entry.consequences.iter().any(|one| one.subject == *subject), "{subject} is not in {entry:#?}");
    }
    ensure!(entry.flatten().all(|problem| problem.since.is_some()), "a time is missing in {entry:#?}");
    Ok(entry)
}

/// The failures on the console's first page.
#[derive(Deserialize)]
struct Applications {
    items: Vec<Application>,
}

#[derive(Debug, Deserialize)]
struct Application {
    cause: Problem,
}

/// Returns what all views of a problem must have in common.
fn content(problem: &Problem) -> (Code, &Subject, &str, &str) {
    (problem.code, &problem.subject, &problem.message, &problem.remedy)
}

/// Waits until all views agree on the cause of each fault, and returns the remedies by the subject of that cause.
///
/// A text can change between two reads, as when a container restarts, so the rows need not agree in the same round.
fn wait_for_causes(local: &LocalTestCluster, table: &[Fault]) -> BTreeMap<Subject, String> {
    let mut remedies = BTreeMap::new();
    eventually("all views give the expected causes", || {
        let status = read_status(local)?;
        let console: Status = kubectl_json(local, "get --raw /hactl/v1/status")?;
        let applications: Applications = kubectl_json(local, "get --raw /hactl/v1/applications")?;
        for Status { problems, verdict, .. } in [&status, &console] {
            assert!(problems.is_empty() || !verdict.contains(ALL_CLEAR), "{verdict} {problems:#?}");
        }

        check_all(table, |fault| {
            if remedies.contains_key(&fault.subjects[0]) {
                return Ok(());
            }
            let entry = entry_of(&status, fault).context("cluster status")?;
            let shown = entry_of(&console, fault).context("/hactl/v1/status")?;
            ensure!(content(shown) == content(entry), "/hactl/v1/status has {shown:#?}, not {entry:#?}");
            check_applications(&applications, fault, entry)?;
            check_commands(local, fault, entry)?;
            remedies.insert(entry.subject.clone(), entry.remedy.clone());
            Ok(())
        })
    });
    remedies
}

/// The console lists a fault once. For a claim or a node, it lists the workload that suffers.
fn check_applications(applications: &Applications, fault: &Fault, entry: &Problem) -> Result<()> {
    let causes = applications.items.iter().map(|item| &item.cause);
    let related = Vec::from_iter(causes.filter(|cause| fault.subjects.contains(&cause.subject)));
    let [cause] = related[..] else { bail!("expected one item in /hactl/v1/applications, found {related:#?}") };
    let is_in_status = entry.flatten().any(|problem| content(problem) == content(cause));
    let is_root_cause = cause.code == entry.code || !entry.subject.is_application();
    ensure!(is_in_status && is_root_cause, "/hactl/v1/applications has {cause:#?}, not {entry:#?}");
    Ok(())
}

/// Checks that `why` and `describe` lead from each object of a fault to its `entry` in the status.
fn check_commands(local: &LocalTestCluster, fault: &Fault, entry: &Problem) -> Result<()> {
    for subject in &fault.subjects {
        let problems = why(local, subject)?;
        ensure!(problems.iter().all(|problem| problem.since.is_some()), "why {subject} lacks a time: {problems:#?}");
        let root_cause = problems.first().map(content);
        ensure!(root_cause == Some(content(entry)), "why {subject} has {problems:#?}, not {entry:#?}");

        let (object, namespace) = arguments(subject);
        for verb in ["why", "describe"] {
            let output = local.hactl(&[verb, &object, "-n", namespace]);
            let page = text(&output.stdout);
            // The page capitalizes the first letter.
            let message = entry.message.strip_prefix(char::is_lowercase).unwrap_or(&entry.message);
            let parts = [entry.code.as_str(), message, entry.remedy.as_str()];
            for part in parts.into_iter().chain(fault.log) {
                ensure!(page.contains(part), "{verb} {subject} lacks {part:?}:\n{page}{}", text(&output.stderr));
            }
        }
    }
    Ok(())
}

/// Checks that the status lists all faults at once, and no other application. A loaded host may add other problems.
fn check_status(local: &LocalTestCluster, table: &[Fault]) -> Result<()> {
    let status = read_status(local)?;
    check_all(table, |fault| entry_of(&status, fault).map(drop))?;

    let applications = status.problems.iter().filter(|entry| entry.subject.is_application());
    let others = Vec::from_iter(applications.filter(|entry| table.iter().all(|row| row.subjects[0] != entry.subject)));
    ensure!(others.is_empty(), "the status also has {others:#?}");
    ensure!(status.problems.is_sorted_by(|a, b| a.severity >= b.severity), "wrong order: {:#?}", status.problems);
    ensure!(table.is_empty() || status.verdict.contains(" down"), "the verdict names no outage: {}", status.verdict);
    Ok(())
}

/// Runs the commands of a remedy in a shell, with nothing changed but their placeholders.
fn run_remedy(local: &LocalTestCluster, fault: &Fault, remedy: &str) -> Result<()> {
    const PROGRAMS: &str = r#"kubectl() { command "$KUBECTL" "$@"; }; hactl() { "$HACTL" "$@"; }"#;

    for start in fault.commands {
        let printed = remedy.split('`').skip(1).step_by(2).find(|command| command.starts_with(*start));
        let mut line = printed.with_context(|| format!("`{start}` is not in {remedy:?}"))?.to_owned();
        for &(placeholder, value) in fault.values {
            assert_eq!(placeholder, placeholder.to_uppercase());
            line = line.replace(placeholder, value);
        }

        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("{PROGRAMS}; {line}")).current_dir(local.dir()).stdin(Stdio::null());
        shell.env("KUBECTL", kubectl_default()).env("KUBECONFIG", local.kubeconfig()).envs(KUBECTL_ENV);
        shell.env("HACTL", HACTL).env("HACTL_LOCAL_DIR", local.dir()).env("HOME", local.dir());
        shell.env("SHELL", "/bin/sh").env("KUBE_EDITOR", format!("sed -i '{}'", fault.edit));
        let output = shell.output()?;
        ensure!(output.status.success(), "{line}: {}", text(&output.stderr));
    }
    Ok(())
}

fn read_objects(local: &LocalTestCluster) -> Result<BTreeMap<Subject, Value>> {
    let list: Value = kubectl_json(local, "get nodes,deployments,pvc,endpoints,ingresses,httproutes -A -o json")?;
    let items = list["items"].as_array().context("there are no items")?;
    Ok(items.iter().map(|object| (faults::subject_of(object), object.clone())).collect())
}

/// Checks that an object works by what the controllers report, which is independent of the diagnosis.
fn check_works(objects: &BTreeMap<Subject, Value>, subject: &Subject) -> Result<()> {
    let kind = if subject.kind == "Service" { "Endpoints" } else { subject.kind.as_str() };
    let stored = Subject::object(kind, &subject.namespace, &subject.name);
    let object = objects.get(&stored).with_context(|| format!("{stored} does not exist"))?;
    let status = &object["status"];
    let works = match kind {
        "Node" => has_condition(status, "Ready"),
        "Deployment" => {
            status["observedGeneration"] == object["metadata"]["generation"]
                && ["replicas", "updatedReplicas", "readyReplicas"].into_iter().all(|count| status[count] == 1)
        }
        "PersistentVolumeClaim" => status["phase"] == "Bound",
        "Endpoints" => {
            let subset = &object["subsets"][0];
            subset["addresses"][0].is_object() && subset["ports"][0]["port"] == POD_PORT
        }
        "Ingress" => {
            let backend = &object["spec"]["rules"][0]["http"]["paths"][0]["backend"];
            let service = backend["service"]["name"].as_str().context("there is no backend")?;
            check_works(objects, &Subject::object("Service", &subject.namespace, service))?;
            status["loadBalancer"]["ingress"][0].is_object()
        }
        "HTTPRoute" => has_condition(&status["parents"][0], "Accepted"),
        other => panic!("there is no check for the kind {other}"),
    };
    ensure!(works, "{subject} does not work: {object}");
    Ok(())
}

fn has_condition(status: &Value, kind: &str) -> bool {
    status["conditions"].as_array().into_iter().flatten().any(|one| one["type"] == kind && one["status"] == "True")
}

/// Returns the problems that `hactl why` finds, the root cause first.
fn why(local: &LocalTestCluster, subject: &Subject) -> Result<Vec<Problem>> {
    let (object, namespace) = arguments(subject);
    let mut answer: Value = hactl_json(local, &["why", &object, "-n", namespace, "-o", "json"])?;
    Ok(serde_json::from_value(answer["problems"].take())?)
}

/// Returns `KIND/NAME` and the namespace with which commands select a subject.
fn arguments(subject: &Subject) -> (String, &str) {
    let namespace = if subject.is_application() { subject.namespace.as_str() } else { "default" };
    (format!("{}/{}", subject.kind.to_lowercase(), subject.name), namespace)
}

fn hactl_json<T: DeserializeOwned>(local: &LocalTestCluster, arguments: &[&str]) -> Result<T> {
    let output = local.hactl(arguments);
    ensure!(output.status.success(), "hactl {}: {}", arguments.join(" "), text(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn kubectl_json<T: DeserializeOwned>(local: &LocalTestCluster, words: &str) -> Result<T> {
    let output = KubectlRunner(local.kubeconfig()).try_run(words, &[]).map_err(anyhow::Error::msg)?;
    Ok(serde_json::from_str(&output)?)
}
