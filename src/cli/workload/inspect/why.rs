//! `hactl why`: prints the masters' diagnosis of one object, with the log or the scheduler's explanation behind it.
//!
//! **Invariant:** nothing is diagnosed here, and every part is read with the caller's own permissions.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use control::diagnosis::{self, Cause, LogSource};
use control::scheduler::SchedulingExplanation;
use futures::AsyncReadExt;
use problem::{Code, Problem, Severity};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cli::output::{self, printable};
use crate::cli::workload::client::{ConfigFlags, is_code, percent_encode, read, request, try_request, user_error};
use crate::cli::workload::discovery::{DiscoveredApiResources, DiscoveredResource};

/// Maximum number of node names printed for each group of nodes with the same filter failures.
const MAX_LISTED_NODES: usize = 5;
/// Limits of the end of a log that is printed.
const MAX_LOG_LINES: usize = 10;
const MAX_LOG_BYTES: usize = 16 * 1024;
/// A node that hangs must not hold back the diagnosis.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// The age of an older diagnosis is printed. A large cluster reuses one for longer.
const MAX_FRESH_AGE_S: u64 = 2;

/// Explain why a workload, pod, Service, route, claim or node does not work
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The object can also be an Ingress, a Gateway or an autoscaler. The command prints the root cause with
its code and remedy, then what follows from it, and then any further faults of an Ingress or a route.
It adds the last 10 log lines of a failed container, or the obstacles on each node for a Pending pod.
In a remedy, replace the words in capitals. A cordoned node gets a note; a cordon is not a problem.

You see only what you may list; the role `view` in a namespace is enough for that namespace.
The log needs `get` on `pods/log`, and the obstacles need `get` on `pods/why`.

The exit code is 0 whether or not the object works. With `-o json`, `problems` starts with the root
cause and is empty if the object works. The other fields are `others`, `pod`, `log` and `scheduling`.

Examples:
  # Follow a site that is down to the cause
  hactl why ingress/shop -n shop

  # Show the exit code and the last log lines of a crashing Deployment
  hactl why deploy/web

  # Show why no node takes a pod
  hactl why web-0

  # List everything that is wrong, to find the object to ask about
  hactl cluster status")]
pub struct WhyArgs {
    /// The object: `deployment/web`, `service web`, or the name of a pod
    #[arg(required = true, value_name = "RESOURCE NAME")]
    what: Vec<String>,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl WhyArgs {
    /// Prints the diagnosis. It succeeds whether or not the object works.
    pub async fn run(self) -> Result<()> {
        let client = self.scope.client().await?;
        let namespace = self.scope.namespace(&client);
        let catalog = DiscoveredApiResources::load(&client).await?;
        let is_bare_name = matches!(self.what.as_slice(), [word] if !word.contains('/'));
        let (resource, name) = match self.what.as_slice() {
            [pod] if is_bare_name => (catalog.find("pods")?, pod.as_str()),
            words => catalog.resolve_object(words)?,
        };
        ensure!(!name.is_empty(), "the name is empty; write KIND/NAME, such as `deployment/web`");
        let object = resource.display_name(name);
        let path = resource.object_path(namespace, &percent_encode(name));
        let stored = match try_request(&client, request("GET", &path, "application/json", None)?).await? {
            Ok(stored) => stored,
            Err(error) if is_bare_name && is_code(&error, 404) => {
                let error = user_error(error);
                bail!("{error}; for another kind, write KIND/NAME, such as `deployment/{name}` or `node/{name}`");
            }
            Err(error) => return Err(user_error(error)),
        };

        let explanation = Explanation::fetch(&client, resource, namespace, name).await?.with_context(|| {
            format!("{} are not diagnosed; `hactl describe {object}` shows conditions and Events", resource.plural)
        })?;
        let cordon = describe_cordon(&stored, name);
        let text = if self.output.is_some() {
            format!("{}\n", serde_json::to_string_pretty(&explanation)?)
        } else if explanation.problems.is_empty() {
            format!("No problem was found in {object}.\n{}{cordon}", explanation.render())
        } else {
            format!("{}{cordon}", explanation.render())
        };
        output::print_all(text.as_bytes())
    }
}

/// Returns a line about the cordon of a Node, and otherwise nothing. A cordon is deliberate, so it is not a problem.
fn describe_cordon(object: &Value, name: &str) -> String {
    if object["spec"]["unschedulable"] != true {
        return String::new();
    }
    format!("Note: the node is cordoned, so it takes no new pods. To allow them, run `kubectl uncordon {name}`.\n")
}

/// The fields that are read from `/hactl/v1/applications` for one object.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    age_seconds: u64,
    problems: Vec<Problem>,
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    cause: Option<Cause>,
    chains: Vec<Vec<Link>>,
}

#[derive(Deserialize)]
struct Link {
    kind: String,
    text: String,
    cause: Option<Cause>,
}

impl Item {
    /// Returns the problems of a route's rules that need another remedy than its cause, each with its first host.
    fn other_problems(&self) -> Vec<Problem> {
        let Some(main) = &self.cause else { return Vec::new() };
        let mut others = Vec::<Problem>::new();
        for chain in &self.chains {
            let Some(host) = chain.iter().find(|link| link.kind == "Host") else { continue };
            for Cause { problem, .. } in chain.iter().filter_map(|link| link.cause.as_ref()) {
                let is_same = |other: &Problem| other.code == problem.code && other.remedy == problem.remedy;
                if problem.severity > Severity::Notice && !others.iter().chain([&main.problem]).any(is_same) {
                    others.push(Problem { message: format!("{}: {}", host.text, problem.message), ..problem.clone() });
                }
            }
        }
        others
    }
}

/// What `hactl why` and `hactl describe` print. It is also the JSON output.
#[derive(Default, Serialize)]
pub(super) struct Explanation {
    /// The root cause first. Empty if the object works.
    pub problems: Vec<Problem>,
    /// The independent problems of the rules of an Ingress or route.
    others: Vec<Problem>,
    /// The pod to which `log` and `scheduling` belong.
    pod: Option<String>,
    /// The last lines of the failed container.
    log: Vec<String>,
    scheduling: Option<SchedulingExplanation>,
}

impl Explanation {
    /// Returns `None` for a kind that is not diagnosed. A log that cannot be read is only a warning.
    pub async fn fetch(
        client: &kube::Client,
        resource: &DiscoveredResource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Self>> {
        if diagnosis::group_of(&resource.plural) != Some(resource.group.as_str()) {
            return Ok(None);
        }

        let namespace = if resource.namespaced { percent_encode(namespace) } else { String::new() };
        let query = format!("namespace={namespace}&resource={}&name={}", resource.plural, percent_encode(name));
        let document = read(client, &format!("/hactl/v1/applications?{query}")).await?;
        let Document { age_seconds, problems, items } =
            serde_json::from_value(document).context("cannot read the diagnosis")?;
        if age_seconds > MAX_FRESH_AGE_S {
            output::note(format!("The diagnosis is {age_seconds} s old, and does not include later changes."));
        }
        let others = Vec::from_iter(items.iter().flat_map(Item::other_problems));
        let cause = items.into_iter().find_map(|item| item.cause);

        let is_pod = resource.plural == "pods";
        let pod = if is_pod { Some(name.to_owned()) } else { cause.as_ref().and_then(|cause| cause.pod.clone()) };
        let mut explanation = Self { problems, others, pod: pod.clone(), ..Self::default() };
        let Some(pod) = pod else { return Ok(Some(explanation)) };

        let path = format!("/api/v1/namespaces/{namespace}/pods/{}", percent_encode(&pod));
        let may_await_node = |problem: &Problem| {
            matches!(problem.code, Code::Unschedulable | Code::NodeFailure | Code::Starting | Code::SlowStart)
        };
        if let Some(source) = cause.and_then(|cause| cause.log) {
            match read_log(client, &path, &source).await {
                Ok(lines) => explanation.log = lines,
                Err(error) => output::print_warning(printable(&format!("cannot read the log of pod {pod}: {error:#}"))),
            }
        } else if is_pod || explanation.problems.iter().any(may_await_node) {
            explanation.scheduling = read_scheduling(client, &path).await?;
        }
        Ok(Some(explanation))
    }

    /// Formats the main cause, and then the independent problems.
    pub fn render(&self) -> String {
        let now = jiff::Timestamp::now().as_second();
        let mut sections = vec![self.render_cause(now)];
        sections.extend(self.others.iter().map(|other| output::problem::render(other, now)));
        sections.join("\n")
    }

    /// Formats the root cause with what follows from it, and then the details of the pod.
    fn render_cause(&self, now: i64) -> String {
        let mut text = String::new();
        if let Some((root, effects)) = self.problems.split_first() {
            let mut root = root.clone();
            root.consequences.extend(effects.iter().flat_map(Problem::flatten).cloned());
            root.consequences.sort_by_key(|one| Reverse(one.severity));
            root.severity = root.consequences.iter().map(|one| one.severity).fold(root.severity, Ord::max);
            text.push_str(&output::problem::render(&root, now));
        }

        let Some(pod) = self.pod.as_deref().map(printable) else { return text };
        if !self.log.is_empty() {
            text.push_str(&format!("\nLast log lines of pod {pod}:\n"));
            text.extend(self.log.iter().map(|line| format!("  {}\n", printable(line))));
        }
        if let Some(scheduling) = &self.scheduling {
            let details = render_scheduling(scheduling, &text);
            if !details.is_empty() {
                text.push_str(&format!("\nPod {pod}: {details}"));
            }
        }
        text
    }
}

async fn read_log(client: &kube::Client, pod_path: &str, source: &LogSource) -> Result<Vec<String>> {
    let path = format!(
        "{pod_path}/log?container={}&previous={}&tailLines={MAX_LOG_LINES}&limitBytes={MAX_LOG_BYTES}",
        percent_encode(&source.container),
        source.previous
    );
    let download = async {
        let stream = client.request_stream(request("GET", &path, "*/*", None)?).await.map_err(user_error)?;
        let mut stream = std::pin::pin!(stream);
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await?;
        anyhow::Ok(bytes)
    };
    let bytes = tokio::time::timeout(LOG_TIMEOUT, download).await.context("its node does not respond")??;
    Ok(String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect())
}

/// Returns `None` if the caller may not get `pods/why`, or the pod has gone.
async fn read_scheduling(client: &kube::Client, pod_path: &str) -> Result<Option<SchedulingExplanation>> {
    match try_request(client, request("GET", &format!("{pod_path}/why"), "application/json", None)?).await? {
        Ok(explanation) => Ok(Some(serde_json::from_value(explanation)?)),
        Err(error) if is_code(&error, 403) || is_code(&error, 404) => Ok(None),
        Err(error) => Err(user_error(error)),
    }
}

/// Returns the lines of `summary` without the sentences that `printed` contains.
fn render_summary(summary: &str, printed: &str) -> String {
    let printed = Vec::from_iter(printed.split_whitespace()).join(" ");
    let mut text = String::new();
    for line in summary.lines() {
        let new = String::from_iter(line.split_inclusive(". ").filter(|sentence| !printed.contains(sentence.trim())));
        if !new.is_empty() {
            text.push_str(&printable(new.trim_end()));
            text.push('\n');
        }
    }
    text
}

/// Formats what the summary adds to the text already `printed`, and groups the nodes by their filter failures.
fn render_scheduling(explanation: &SchedulingExplanation, printed: &str) -> String {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (node, failures) in &explanation.nodes {
        groups.entry((failures.len(), failures)).or_default().push(node.as_str());
    }

    let mut text = render_summary(&explanation.summary, printed);
    for ((_, failures), nodes) in groups {
        let (named, others) = nodes.split_at(nodes.len().min(MAX_LISTED_NODES));
        let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        let verdict = if failures.is_empty() { ": it fits" } else { "" };
        text.push_str(&format!("\n{}{others}{verdict}\n", printable(&named.join(", "))));
        let rows = failures.iter().map(|failure| vec![format!("  {}", failure.filter), printable(&failure.advice)]);
        text.push_str(&output::compact_table(&rows.collect::<Vec<_>>()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_cause_comes_first_and_a_log_cannot_control_the_terminal() {
        let problems = [Code::ContainerCrashed, Code::NoReadyPod].map(|code| Problem::new(code, "Down", "Repair it"));
        let log = vec!["no\x1b[2Jdatabase".to_owned()];
        let text =
            Explanation { problems: problems.into(), pod: Some("web".into()), log, ..Default::default() }.render();

        assert!(text.find("ContainerCrashed").unwrap() < text.find("NoReadyPod").unwrap(), "{text}");
        assert!(text.ends_with("Last log lines of pod web:\n  no [2Jdatabase\n"), "{text}");
    }

    #[test]
    fn a_cause_is_as_severe_as_its_worst_consequence_which_comes_first() {
        let codes = [Code::NodeUnreachable, Code::FailoverBlocked, Code::NodeFailure];
        let problems = Vec::from(codes.map(|code| Problem::new(code, "Down", "Repair it")));
        let text = Explanation { problems, ..Explanation::default() }.render();

        assert!(text.starts_with("[Outage] NodeUnreachable"), "{text}");
        assert!(text.find("NodeFailure").unwrap() < text.find("FailoverBlocked").unwrap(), "{text}");
    }

    #[test]
    fn a_cordoned_node_gets_a_note() {
        let cordoned = serde_json::json!({"spec": {"unschedulable": true}});
        assert!(describe_cordon(&cordoned, "a").contains("`kubectl uncordon a`"));
        assert_eq!(describe_cordon(&serde_json::json!({"spec": {}}), "a"), "");
    }

    #[test]
    fn each_further_fault_of_a_route_is_printed_once() {
        let cause = |code: Code| Some(Cause::from(Problem::new(code, "Down", "Repair it")));
        let chain = |(host, code): (&str, Code)| {
            vec![
                Link { kind: "Host".into(), text: host.into(), cause: None },
                Link { kind: "Service".into(), text: "web".into(), cause: cause(code) },
            ]
        };
        let rules =
            [("a/", Code::MissingService), ("b/", Code::NoReadyPod), ("c/", Code::NoReadyPod), ("d/", Code::Starting)];
        let item = Item { cause: cause(Code::MissingService), chains: rules.map(chain).into() };

        let others = item.other_problems();
        assert_eq!(others, [Problem::new(Code::NoReadyPod, "b/: Down", "Repair it")]);
        let text = Explanation { others, ..Explanation::default() }.render();
        assert!(text.contains("b/: Down"), "{text}");
    }

    #[test]
    fn no_part_of_an_explanation_can_control_the_terminal() {
        let hostile = |part: &str| format!("<{part}>\x1b]0;title\x07\u{9b}2J\r\x08end");
        let root = Problem::new(Code::Unschedulable, hostile("message"), hostile("remedy"));
        let effect = Problem::new(Code::NoReadyPod, hostile("effect") + "\nforged", "Repair it");
        let failure = serde_json::json!({"filter": hostile("filter"), "cure": hostile("advice") + "\nforged"});
        let nodes = BTreeMap::from([(hostile("node"), vec![serde_json::from_value(failure).unwrap()])]);
        let explanation = Explanation {
            problems: vec![root.about(problem::Subject::node(&hostile("subject"))), effect],
            others: Vec::new(),
            pod: Some(hostile("pod")),
            log: vec![hostile("log")],
            scheduling: Some(SchedulingExplanation { summary: hostile("summary"), nodes }),
        };

        let text = explanation.render();
        for part in ["subject", "message", "remedy", "effect", "pod", "log", "summary", "node", "filter", "advice"] {
            assert!(text.contains(&format!("<{part}> ]0;title  2J  end")), "{part}: {text:?}");
        }
        assert_eq!(text.matches("end forged").count(), 2, "{text:?}");
    }

    #[test]
    fn the_details_of_a_pod_repeat_neither_cause_nor_remedy() {
        let problems = vec![Problem::new(Code::NodeUnreachable, "node a is not ready", "Start it")];
        let summary = "It is on node a. Node a is not ready. Start it.\nIts data is there.".to_owned();
        let scheduling = Some(SchedulingExplanation { summary, nodes: BTreeMap::new() });
        let text = Explanation { problems, pod: Some("web".into()), scheduling, ..Explanation::default() }.render();

        assert!(text.ends_with("Pod web: It is on node a.\nIts data is there.\n"), "{text}");
    }
}
