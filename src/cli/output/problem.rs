//! The text form of a problem, which all commands share.

use objects::kinds::human_duration;
use problem::{Code, Problem, Severity};

use super::{failure, printable, warning};

/// Formats a problem and, indented, its consequences, as lines that end in a line break. `now` is in Unix seconds.
/// A remedy that several of them share is printed once.
pub fn render(problem: &Problem, now: i64) -> String {
    let mut text = String::new();
    let mut remedies = Vec::new();
    if problem.subject.machine().is_some() {
        // These remedies only refer to that of the machine.
        let lost = problem.consequences.iter().filter(|one| one.code == Code::NodeFailure);
        remedies.extend(lost.map(|one| one.remedy.as_str()).filter(|remedy| *remedy != problem.remedy));
    }

    for (position, part) in problem.flatten().enumerate() {
        let indent = if position == 0 { "" } else { "    " };
        text.push_str(&format!("{indent}{}\n", heading(part, now)));
        text.push_str(&format!("{indent}  {}.\n", printable(&capitalize(&part.message))));
        if !part.remedy.is_empty() && !remedies.contains(&part.remedy.as_str()) {
            text.push_str(&format!("{indent}  Remedy: {}.\n", printable(&part.remedy)));
            remedies.push(part.remedy.as_str());
        }
        if position == 0 {
            text.push_str(&runbook_line(problem));
        }
    }
    text
}

/// Returns the line that names the one runbook for a problem and its consequences, or nothing if there is none.
pub fn runbook_line(problem: &Problem) -> String {
    let has = |code| problem.consequences.iter().any(|one| one.code == code);
    let code = match problem.code {
        // The steps for these consequences include those for their cause.
        Code::QuorumLost if has(Code::MasterDamaged) => Code::MasterDamaged,
        Code::NodeUnreachable if has(Code::MasterUnreachable) => Code::MasterUnreachable,
        code => code,
    };
    code.runbook().map(|page| format!("  Runbook: {page}\n")).unwrap_or_default()
}

/// Capitalizes the first word, unless it is `hactl` or looks like a name or a path.
fn capitalize(message: &str) -> String {
    let mut text = message.to_owned();
    if let Some((word, _)) = message.split_once(' ')
        && word != "hactl"
        && word.bytes().all(|byte| byte.is_ascii_lowercase())
        && let Some(first) = text.get_mut(..1)
    {
        first.make_ascii_uppercase();
    }
    text
}

fn heading(problem: &Problem, now: i64) -> String {
    let label = format!("[{}]", problem.severity.as_str());
    let label = match problem.severity {
        Severity::Outage => failure(label),
        Severity::Degraded | Severity::Warning => warning(label),
        Severity::Notice => label,
    };
    let age = match problem.since {
        Some(since) if since < now => format!(", for {}", human_duration(now.saturating_sub(since))),
        _ => String::new(),
    };
    format!("{label} {}: {}{age}", problem.code, printable(&problem.subject.to_string()))
}

#[cfg(test)]
mod tests {
    use problem::Subject;

    use super::*;

    #[test]
    fn consequences_are_indented_and_repeat_no_remedy() {
        let mut node = Problem::new(Code::NodeUnreachable, "It is off", "Start it").about(Subject::node("a")).since(10);
        let master = Problem::new(Code::MasterUnreachable, "it is silent", "Start it").about(Subject::master("a"));
        node.consequences.push(master);
        let expected = [
            "[Degraded] NodeUnreachable: node a, for 30s",
            "  It is off.",
            "  Remedy: Start it.",
            "  Runbook: docs/runbooks/lost-master.md",
            "    [Degraded] MasterUnreachable: master a",
            "      It is silent.",
        ];
        assert_eq!(Vec::from_iter(render(&node, 40).lines()), expected);
    }

    #[test]
    fn a_lost_workload_refers_to_its_node_only_if_that_is_not_shown() {
        let lost = Problem::new(Code::NodeFailure, "Its node is not Ready", "See the node");
        assert!(render(&lost, 0).contains("See the node"));

        let mut node = Problem::new(Code::NodeUnreachable, "It is off", "Start it").about(Subject::node("a"));
        node.consequences = vec![Problem::new(Code::NoReadyPod, "No pod is Ready", "See the node"), lost];
        let text = render(&node, 0);
        assert!(text.contains("Start it") && !text.contains("See the node"), "{text}");
    }

    #[test]
    fn a_problem_and_its_consequences_have_one_runbook() {
        let cases = [
            (Code::NodeUnreachable, Code::FailoverBlocked, "lost-node"),
            (Code::NodeUnreachable, Code::MasterUnreachable, "lost-master"),
            (Code::QuorumLost, Code::MasterUnreachable, "lost-quorum"),
            (Code::QuorumLost, Code::MasterDamaged, "damaged-last-copy"),
        ];
        for (cause, consequence, page) in cases {
            let mut problem = Problem::new(cause, "It is down", "Repair it");
            problem.consequences.push(Problem::new(consequence, "It is down", "Repair it"));
            assert_eq!(runbook_line(&problem), format!("  Runbook: docs/runbooks/{page}.md\n"));
        }
        assert_eq!(runbook_line(&Problem::new(Code::ClockSkew, "It is late", "Set it")), "");
    }

    #[test]
    fn a_name_is_not_capitalized() {
        for message in ["hactl hangs", "pods/shop/web is quarantined", "node-1 is off", "€ 1", ""] {
            assert_eq!(capitalize(message), message);
        }
    }
}
