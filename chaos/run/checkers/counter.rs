//! Checks counters. Each read lies between the sum acknowledged before it began and the sum that may have been added by
//! its end. Successive reads never decrease.

use std::collections::BTreeMap;

use super::Findings;
use crate::run::history::{ClientRequest, History, Operation, Outcome};

/// Checks every counter of the `counter` workload.
pub fn check_counters(record: &History) -> Findings {
    let mut counters: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for one in record.operations.iter().filter(|one| one.workload == "counter") {
        counters.entry(&one.object).or_default().push(one);
    }
    let mut result = Findings::default();
    for (name, history) in counters {
        let mut reads: Vec<(&Operation, i64)> = Vec::new();
        for one in &history {
            let Outcome::Value(text, _) = &one.outcome else { continue };
            match text.as_deref().unwrap_or("0").parse() {
                Ok(count) => reads.push((one, count)),
                Err(_) => result.violations.push(format!("{name} holds {text:?}")),
            }
        }
        result.checked += reads.len();
        for (read, count) in &reads {
            let sum = |counts: &dyn Fn(&Operation) -> bool| -> i64 {
                history
                    .iter()
                    .filter_map(|one| {
                        if let ClientRequest::Add(more) = one.call { counts(one).then_some(more) } else { None }
                    })
                    .sum()
            };
            let least = sum(&|one| matches!(one.outcome, Outcome::Done(_)) && one.end() < read.begun);
            let most =
                sum(&|one| matches!(one.outcome, Outcome::Done(_) | Outcome::Unknown(_)) && one.begun < read.end());
            if !(least..=most).contains(count) {
                let on = &read.on;
                result.violations.push(format!(
                    "{name} was read as {count} on {on}, which cannot be less than {least} or more than {most}"
                ));
            }
        }
        reads.sort_by_key(|(read, _)| read.begun);
        let mut ended: Vec<(u64, i64)> = reads.iter().map(|(read, count)| (read.end(), *count)).collect();
        ended.sort_unstable();
        let mut highest = 0;
        let mut at = 0;
        for (read, count) in reads {
            while at < ended.len() && ended[at].0 < read.begun {
                highest = highest.max(ended[at].1);
                at += 1;
            }
            if count < highest {
                result.violations.push(format!("{name} was read as {highest}, and later as {count} on {}", read.on));
            }
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violations, failed, operation, rejected, unknown, value};
    use super::*;

    fn add(times: (u64, u64), more: i64, outcome: Outcome) -> Operation {
        operation("counter", "c", "n", times, ClientRequest::Add(more), outcome)
    }

    fn read(times: (u64, u64), text: &str) -> Operation {
        operation("counter", "c", "n", times, ClientRequest::Read, value(text))
    }

    #[test]
    fn good_histories_pass() {
        assert_violations(check_counters, vec![], 0);
        let usual = vec![
            read((0, 1), ""),
            add((2, 3), 5, Outcome::Done(1)),
            add((4, 9), 3, Outcome::Done(2)),
            read((5, 6), "5"),
            read((7, 8), "8"),
            add((10, 11), 7, unknown()),
            add((10, 11), 2, rejected()),
            add((10, 11), 2, failed()),
            read((12, 13), "8"),
            read((14, 15), "15"),
        ];
        assert_violations(check_counters, usual, 0);
    }

    #[test]
    fn known_bad_histories_fail() {
        let done = |times, more| add(times, more, Outcome::Done(1));
        assert_violations(check_counters, vec![done((0, 1), 5), read((2, 3), "0")], 1);
        assert_violations(check_counters, vec![done((0, 1), 5), read((2, 3), "10")], 1);
        assert_violations(check_counters, vec![done((0, 1), 5), add((2, 3), 2, failed()), read((4, 5), "7")], 1);
        assert_violations(check_counters, vec![add((0, 9), 5, unknown()), read((1, 2), "5"), read((3, 4), "0")], 1);
        assert_violations(check_counters, vec![done((0, 1), 5), read((2, 3), "x")], 1);
    }
}
