//! Checks that a node port is allocated to at most one Service at a time.

use std::collections::BTreeMap;

use super::Findings;
use crate::run::history::{ClientRequest, History, Micros};

/// Checks that node ports are exclusive. A Service holds its port from the response to its creation until its deletion
/// is requested.
pub fn check_node_ports(record: &History) -> Findings {
    let mut result = Findings::default();
    let mut held: BTreeMap<&str, Vec<(Micros, Micros, &str)>> = BTreeMap::new();
    let own = || record.operations.iter().filter(|one| one.workload == "services");
    let mut deleted: BTreeMap<&str, Micros> = BTreeMap::new();
    for one in own().filter(|one| one.call == ClientRequest::Delete) {
        deleted.entry(&one.object).or_insert(one.begun);
    }
    for made in own().filter(|one| one.is_acknowledged_write()) {
        let ClientRequest::Create(port) = &made.call else { continue };
        let from = made.end();
        // A restore from a snapshot may release the port.
        let restored = record.restores.iter().map(|restore| restore.restored).filter(|restored| *restored >= from);
        let until = deleted.get(made.object.as_str()).copied().into_iter().chain(restored).min().unwrap_or(Micros::MAX);
        held.entry(port).or_default().push((from, until, &made.object));
        result.checked += 1;
    }
    for (port, mut times) in held {
        times.sort_unstable();
        for pair in times.windows(2) {
            if pair[1].0 < pair[0].1 {
                result.violations.push(format!("port {port} belonged to {} and to {} at once", pair[0].2, pair[1].2));
            }
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violations, operation, rejected, unknown};
    use super::*;
    use crate::run::history::Outcome;

    #[test]
    fn a_port_with_two_holders_is_found() {
        let create = |object: &str, times, outcome| {
            operation("services", "c", object, times, ClientRequest::Create("1".into()), outcome)
        };
        let delete =
            |object: &str, times, outcome| operation("services", "c", object, times, ClientRequest::Delete, outcome);
        let one = create("a", (0, 1), Outcome::Done(1));
        let two = create("b", (5, 6), Outcome::Done(3));
        assert_violations(check_node_ports, vec![one.clone(), create("b", (5, 6), rejected())], 0);
        assert_violations(check_node_ports, vec![one.clone(), create("b", (5, 6), unknown())], 0);
        assert_violations(check_node_ports, vec![one.clone(), delete("a", (2, 3), Outcome::Done(2)), two.clone()], 0);
        // A deletion with an unknown outcome may have freed the port.
        assert_violations(check_node_ports, vec![one.clone(), delete("a", (2, 3), unknown()), two.clone()], 0);
        assert_violations(check_node_ports, vec![one.clone(), two.clone()], 1);
        assert_violations(check_node_ports, vec![one, two, delete("a", (7, 8), Outcome::Done(4))], 1);
    }
}
