//! Reads the output of `hactl cluster status -o json`.

use anyhow::{Context, Result};
use problem::{Code, Problem};
use serde::Deserialize;
use serde_json::Value;

/// Prints the status. The command also prints it when it fails for want of a leader.
pub const STATUS_SCRIPT: &str = "hactl cluster status -o json || true";

/// The part of the status that the checks use.
#[derive(Debug, Deserialize)]
pub struct Status {
    pub leader: Option<String>,
    pub members: Vec<Value>,
    pub problems: Vec<Problem>,
    pub notices: Vec<Problem>,
}

impl Status {
    /// Parses the output of [`STATUS_SCRIPT`].
    pub fn parse(printed: &str) -> Result<Self> {
        serde_json::from_str(printed).context("`hactl cluster status` printed no status")
    }

    /// Returns the problem or consequence with `code` about `machine` whose message or remedy contains `fact`, which
    /// is in lower case.
    pub fn find(&self, code: Code, machine: &str, fact: &str) -> Result<&Problem> {
        let all = self.problems.iter().flat_map(Problem::flatten);
        let mut candidates = all.filter(|problem| problem.code == code && problem.subject.machine() == Some(machine));
        let found = candidates.find(|problem| problem.to_string().to_lowercase().contains(fact));
        found.with_context(|| format!("no {code} about {machine} with {fact:?}: {:#?}", self.problems))
    }

    /// Returns all codes and subjects in one line, with brackets around each entry and its consequences.
    pub fn codes(&self) -> String {
        let describe = |entry: &Problem| {
            let parts = entry.flatten().map(|problem| format!("{} {}", problem.code, problem.subject));
            format!("[{}]", Vec::from_iter(parts).join(", "))
        };
        Vec::from_iter(self.problems.iter().chain(&self.notices).map(describe)).join(" ")
    }
}
