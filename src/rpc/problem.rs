//! Converts problems to and from their wire form.

use problem::{Code, Problem, Severity, Subject};

use crate::pb;

impl From<Problem> for pb::Problem {
    fn from(problem: Problem) -> Self {
        Self {
            code: problem.code.as_str().to_owned(),
            subject_kind: problem.subject.kind,
            subject_namespace: problem.subject.namespace,
            subject_name: problem.subject.name,
            severity: problem.severity.as_str().to_owned(),
            since: problem.since,
            message: problem.message,
            remedy: problem.remedy,
            consequences: encode(problem.consequences),
        }
    }
}

/// A code of a newer build becomes [`Code::Unknown`], and a severity of a newer build the usual one of the code.
impl From<&pb::Problem> for Problem {
    fn from(wire: &pb::Problem) -> Self {
        let code = Code::from_name(&wire.code);
        let severity = Severity::ALL.into_iter().find(|severity| severity.as_str() == wire.severity);
        Self {
            subject: Subject::object(&wire.subject_kind, &wire.subject_namespace, &wire.subject_name),
            severity: severity.unwrap_or(code.severity()),
            since: wire.since,
            consequences: decode(&wire.consequences),
            ..Self::new(code, &wire.message, &wire.remedy)
        }
    }
}

/// Returns the wire form of `problems`, in the same order.
pub fn encode(problems: Vec<Problem>) -> Vec<pb::Problem> {
    problems.into_iter().map(pb::Problem::from).collect()
}

/// Returns the problems of a message, in the same order.
pub fn decode(problems: &[pb::Problem]) -> Vec<Problem> {
    problems.iter().map(Problem::from).collect()
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn every_field_survives_the_wire() {
        let subject = Subject::object("Deployment", "shop", "web");
        for severity in Severity::ALL {
            let mut problem = Problem::new(Code::DiskFull, "Full", "Free space").with_severity(severity).since(0);
            problem.consequences.push(Problem::new(Code::NodeFailure, "Down", "Wait").about(subject.clone()));

            let bytes = pb::Problem::from(problem.clone()).encode_to_vec();
            let received = pb::Problem::decode(bytes.as_slice()).unwrap();
            assert_eq!(Problem::from(&received), problem);
        }
    }

    #[test]
    fn a_problem_of_a_newer_build_keeps_its_texts() {
        let expected = Problem::new(Code::Unknown, "The disk burns", "Extinguish it");
        let mut wire = pb::Problem::from(expected.clone());
        wire.code = "DiskOnFire".to_owned();
        wire.severity = "Disaster".to_owned();
        assert_eq!(Problem::from(&wire), expected);
    }
}
