//! Formats the plan of an undo, and its outcome.

use control::recovery::undo::{Action, Step};
use master::snapshot::display_time;
use objects::kinds::human_duration;

use super::plan::Plan;
use crate::cli::output::{pluralize, printable};

/// Maximum number of other snapshots that are named.
const MAX_OTHERS: usize = 8;

pub(super) fn name(step: &Step) -> String {
    let place = if step.namespace.is_empty() { String::new() } else { format!(" -n {}", step.namespace) };
    printable(&format!("{}{place}", step.name))
}

fn title(action: Action) -> &'static str {
    match action {
        Action::Create => "Deleted since, and will return",
        Action::Revert => "Changed since, and will be taken back (now → then)",
        Action::Patch => "Being deleted, and will be changed first",
        Action::Delete => "Created since, and will be DELETED",
        Action::Blocked => "Cannot be taken back",
        Action::Leave => "Will stay as it is",
    }
}

/// Lists the objects by what happens to them.
pub(super) fn describe(plan: &Plan) -> String {
    let age = |time: i64| human_duration(rpc::pki::unix_now().saturating_sub(time));
    let mut text = format!("Snapshot of {} ({} ago)\n", display_time(plan.saved_at), age(plan.saved_at));
    let others = plan.available.iter().filter(|time| **time != plan.saved_at).take(MAX_OTHERS);
    let others: Vec<_> = others.map(|time| age(*time)).collect();
    if !others.is_empty() {
        text += &format!("Others, for --to: {} ago\n", others.join(", "));
    }

    let mut steps: Vec<&Step> = plan.steps.iter().collect();
    steps.sort_by_key(|step| (step.action, &step.namespace, &step.name));
    for group in steps.chunk_by(|one, other| one.action == other.action) {
        text += &format!("\n{}:\n", title(group[0].action));
        for step in group {
            text += &format!("  {}\n", name(step));
            text.extend(step.details.iter().map(|detail| format!("      {}\n", printable(detail))));
        }
    }
    text + if steps.is_empty() { "Nothing differs.\n" } else { "\n" }
}

/// Says how many of the `writes` were made, and names each that was refused.
pub(super) fn outcome(writes: usize, refusals: &[(&Step, String)]) -> String {
    let refused = refusals.iter().map(|(step, reason)| format!("Refused: {}: {}\n", name(step), printable(reason)));
    refused.chain([format!("Made {}.\n", pluralize(writes - refusals.len(), "change"))]).collect()
}
