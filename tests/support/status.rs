//! Reads the problems in the output of `hactl cluster status -o json`.

use problem::{Code, Problem, Subject};
use serde::Deserialize;

/// What the status says is wrong. Errors are texts for [`super::eventually`].
#[derive(Debug, Deserialize)]
pub struct Status {
    pub problems: Vec<Problem>,
    pub notices: Vec<Problem>,
    pub verdict: String,
}

impl Status {
    /// Parses the JSON at the start of `printed`. An error message of the command may follow it.
    pub fn parse(printed: &str) -> Result<Self, String> {
        let mut json = serde_json::Deserializer::from_str(printed);
        Self::deserialize(&mut json).map_err(|error| format!("no status ({error}): {printed}"))
    }

    /// Iterates over the problems, consequences and notices that have `code`.
    pub fn with_code(&self, code: Code) -> impl Iterator<Item = &Problem> {
        let all = self.problems.iter().chain(&self.notices).flat_map(Problem::flatten);
        all.filter(move |problem| problem.code == code)
    }

    /// Returns the problem with `code` about `subject` whose message or remedy contains each of the `facts`.
    pub fn find(&self, code: Code, subject: &Subject, facts: &[&str]) -> Result<Problem, String> {
        let has_facts = |problem: &Problem| facts.iter().all(|fact| problem.to_string().contains(*fact));
        let found = self.with_code(code).find(|problem| problem.subject == *subject && has_facts(problem));
        found.cloned().ok_or_else(|| format!("no {code} about {subject} with {facts:?}: {self:#?}"))
    }

    /// Fails if anything has `code`.
    pub fn check_absent(&self, code: Code) -> Result<(), String> {
        self.with_code(code).next().map_or(Ok(()), |problem| Err(format!("{problem:#?}")))
    }
}
