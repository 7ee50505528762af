//! Checks append-only lists. All reads of a list are prefixes of each other. An acknowledged append is in every later
//! read, in real-time order. No element appears twice, before it was appended, or after its append certainly failed.

use std::collections::{BTreeMap, HashMap};

use super::Findings;
use crate::run::history::{ClientRequest, History, Operation, Outcome};

/// Checks every list of the `append` workload.
pub fn check_lists(record: &History) -> Findings {
    let mut lists: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for one in record.operations.iter().filter(|one| one.workload == "append") {
        lists.entry(&one.object).or_default().push(one);
    }
    let mut result = Findings { checked: lists.len(), ..Findings::default() };
    for (name, history) in lists {
        result.violations.extend(check_list(&history).into_iter().map(|what| format!("{name}: {what}")));
    }
    result
}

fn parse(text: Option<&str>) -> Vec<u64> {
    let numbers = text.unwrap_or_default().split(',').filter(|one| !one.is_empty());
    // An unparsable element becomes a number that no client appended, so it is reported.
    numbers.map(|one| one.parse().unwrap_or(u64::MAX)).collect()
}

fn check_list(history: &[&Operation]) -> Vec<String> {
    let mut found = Vec::new();
    let appends: HashMap<u64, &Operation> = history
        .iter()
        .filter_map(|one| if let ClientRequest::Append(number) = one.call { Some((number, *one)) } else { None })
        .collect();
    let mut reads: Vec<(&Operation, Vec<u64>)> = history
        .iter()
        .filter_map(|one| match &one.outcome {
            Outcome::Value(text, _) => Some((*one, parse(text.as_deref()))),
            _ => None,
        })
        .collect();
    reads.sort_by_key(|(_, items)| items.len());
    for pair in reads.windows(2) {
        if !pair[1].1.starts_with(&pair[0].1) {
            found.push(format!("{:?} is not a prefix of {:?}", tail(&pair[0].1), tail(&pair[1].1)));
        }
    }
    let Some((_, longest)) = reads.last() else { return found };
    let position: HashMap<u64, usize> = longest.iter().enumerate().map(|(at, number)| (*number, at)).collect();
    if position.len() != longest.len() {
        found.push("a number appears twice".to_owned());
    }
    for number in longest {
        match appends.get(number).map(|one| &one.outcome) {
            None => found.push(format!("nobody appended {number}")),
            Some(Outcome::Failed(_) | Outcome::Rejected(_)) => {
                found.push(format!("{number} was not appended and is there"))
            }
            Some(_) => {}
        }
    }
    for (read, items) in &reads {
        // A read contains a number if its position in the longest read is within that read's length.
        for (number, one) in &appends {
            let there = position.get(number).is_some_and(|at| *at < items.len());
            if matches!(one.outcome, Outcome::Done(_)) && one.end() < read.begun && !there {
                found.push(format!("{number} was acknowledged and is missing in a later read on {}", read.on));
            }
            if there && one.begun > read.end() {
                found.push(format!("{number} was read before it was appended"));
            }
        }
    }
    let mut by_begin: Vec<(&Operation, usize)> =
        appends.iter().filter_map(|(number, one)| Some((*one, *position.get(number)?))).collect();
    by_begin.sort_by_key(|(one, _)| one.begun);
    let acknowledged = |one: &Operation| matches!(one.outcome, Outcome::Done(_));
    for (at, (later, behind)) in by_begin.iter().enumerate() {
        let earlier = by_begin[..at]
            .iter()
            .find(|(one, position)| acknowledged(one) && one.end() < later.begun && position > behind);
        if let Some((earlier, _)) = earlier {
            found.push(format!(
                "{:?} is ordered before {:?}, which was acknowledged before it began",
                later.call, earlier.call
            ));
        }
    }
    found
}

/// Returns the last few numbers of a list, for a message.
fn tail(items: &[u64]) -> &[u64] {
    &items[items.len().saturating_sub(5)..]
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violations, failed, operation, rejected, unknown, value};
    use super::*;

    fn append(times: (u64, u64), number: u64, outcome: Outcome) -> Operation {
        operation("append", "c", "l", times, ClientRequest::Append(number), outcome)
    }

    fn read(times: (u64, u64), text: &str) -> Operation {
        operation("append", "c", "l", times, ClientRequest::Read, value(text))
    }

    #[test]
    fn good_histories_pass() {
        assert_violations(check_lists, vec![], 0);
        let usual = vec![
            read((0, 1), ""),
            append((2, 3), 1, Outcome::Done(1)),
            append((4, 9), 2, unknown()),
            append((5, 6), 3, rejected()),
            append((7, 8), 4, failed()),
            read((6, 7), "1"),
            read((10, 11), "1,2"),
            append((12, 13), 5, Outcome::Done(3)),
            read((14, 15), "1,2,5"),
        ];
        assert_violations(check_lists, usual, 0);
    }

    #[test]
    fn known_bad_histories_fail() {
        let done = |times, number| append(times, number, Outcome::Done(1));
        // A lost append; diverging reads; a duplicate; an unexpected element; a failed append that is present.
        assert_violations(check_lists, vec![done((0, 1), 1), read((2, 3), "")], 1);
        assert_violations(
            check_lists,
            vec![append((0, 9), 1, unknown()), append((0, 9), 2, unknown()), read((1, 2), "1"), read((3, 4), "2")],
            1,
        );
        assert_violations(check_lists, vec![done((0, 1), 1), read((2, 3), "1,1")], 1);
        assert_violations(check_lists, vec![read((2, 3), "7")], 1);
        assert_violations(check_lists, vec![append((0, 1), 1, failed()), read((2, 3), "1")], 1);
        // An order that contradicts real time; a read before the append began.
        assert_violations(check_lists, vec![done((0, 1), 1), done((2, 3), 2), read((4, 5), "2,1")], 1);
        assert_violations(check_lists, vec![read((0, 1), "1"), done((2, 3), 1)], 1);
        // A stale read: shorter than what was acknowledged.
        assert_violations(
            check_lists,
            vec![done((0, 1), 1), done((2, 3), 2), read((4, 5), "1"), read((6, 7), "1,2")],
            1,
        );
    }
}
