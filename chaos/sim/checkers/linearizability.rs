//! Checks one register at a time for linearizability: is there an order of all operations in which each takes effect
//! between its start and its end, and every response is correct?
//!
//! The search passes through the history once in time order, as in Lowe's just-in-time linearization: an operation
//! takes effect when one that ends needs it. It tracks a set of configurations, each with the register's value, the
//! pending operations that have taken effect, and the unknown operations used. The work therefore grows with the number
//! of concurrent operations, not with the length of the history.
//!
//! It does not use revisions, so it also checks what the `order` checkers assume. An operation with an unknown outcome
//! may take effect at any time after its start, or never. Unknown operations with the same effect are indistinguishable
//! and only counted. Of two otherwise equal configurations, the one that has used more unknown operations is redundant.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{LinearizabilityHistoryOperation, RegisterOperation, RegisterResult, SimulationHistory};

/// Maximum number of configurations that the search tries before it gives up.
const MAX_SEARCH_STEPS: usize = 20_000_000;
/// Maximum number of concurrent operations on one register.
const MAX_CONCURRENT_OPERATIONS: usize = 128;

/// The result of searching for a linearization of one register's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinearizabilityResult {
    Linearizable,
    NotLinearizable,
    /// The search gave up, so nothing is known about the history.
    Unknown,
}

/// Checks the history of every register in a simulation, and describes those that are not linearizable or undecided.
pub fn histories_are_linearizable(record: &SimulationHistory) -> Vec<String> {
    let written: HashSet<&str> = record.events.values().filter_map(|seen| seen.value.as_deref()).collect();
    let mut histories: BTreeMap<&str, Vec<&LinearizabilityHistoryOperation>> = BTreeMap::new();
    for one in &record.operations {
        // A write with an unknown outcome that no watcher ever saw had no effect.
        let vanished = one.response == RegisterResult::Unknown
            && one.call.written_value().is_some_and(|value| !written.contains(value));
        if !vanished && one.call != RegisterOperation::List {
            histories.entry(&one.name).or_default().push(one);
        }
    }
    let result = histories.iter().map(|(name, history)| (name, history, check_linearizable(history)));
    result.filter_map(|(name, history, verdict)| Some(describe(verdict, name, history.len())?.1)).collect()
}

/// Describes a result other than linearizable. The flag is true for a violation and false for an inconclusive search.
pub fn describe(verdict: LinearizabilityResult, name: &str, calls: usize) -> Option<(bool, String)> {
    match verdict {
        LinearizabilityResult::Linearizable => None,
        LinearizabilityResult::NotLinearizable => {
            Some((true, format!("no order explains the {calls} calls on {name}")))
        }
        LinearizabilityResult::Unknown => {
            let reason = format!(
                "the search for an order of the {calls} calls on {name} was given up: nobody knows whether one explains them"
            );
            Some((false, reason))
        }
    }
}

/// A register's value, interned as a number for the linearizability search.
type InternedValue = u32;
const ABSENT: InternedValue = 0;
/// Stands for every value that no operation reads or compares.
const UNOBSERVED: InternedValue = 1;

/// The effect that an operation has on a register, including the condition that it requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum LinearizabilityRegisterEffect {
    Read(InternedValue),
    Write(InternedValue),
    Create(InternedValue),
    Swap(InternedValue, InternedValue),
    Delete,
    /// A create that was rejected because the register exists.
    NoCreate,
    NoSwap(InternedValue),
    NoDelete,
    /// A response that no state of the register can explain.
    Never,
}

impl LinearizabilityRegisterEffect {
    /// Returns the register's value after this effect, or `None` if the effect is impossible for the current value.
    fn apply_to(self, current_value: InternedValue) -> Option<InternedValue> {
        let (applies, after) = match self {
            Self::Read(value) => (current_value == value, current_value),
            Self::Write(value) => (true, value),
            Self::Create(value) => (current_value == ABSENT, value),
            Self::Swap(from, to) => (current_value == from, to),
            Self::Delete => (current_value != ABSENT, ABSENT),
            Self::NoCreate => (current_value != ABSENT, current_value),
            Self::NoSwap(from) => (current_value != from, current_value),
            Self::NoDelete => (current_value == ABSENT, current_value),
            Self::Never => (false, current_value),
        };
        applies.then_some(after)
    }

    /// Returns whether the effect leaves the register unchanged. Such an operation can be linearized as early as
    /// possible.
    fn is_read_only(self) -> bool {
        matches!(self, Self::Read(_) | Self::NoCreate | Self::NoSwap(_) | Self::NoDelete)
    }
}

/// Maps register values to numbers. All values that no operation reads or compares share one number.
struct LinearizabilityValueInterner<'a>(HashMap<&'a str, InternedValue>);

impl<'a> LinearizabilityValueInterner<'a> {
    fn from_history(history: &[&'a LinearizabilityHistoryOperation]) -> Self {
        let mut values = HashMap::new();
        for one in history {
            let asked = match (&one.call, &one.response) {
                (RegisterOperation::Swap(from, _), _) => Some(from.as_str()),
                (
                    RegisterOperation::Read,
                    RegisterResult::Value(Some(value), _) | RegisterResult::ValueWithoutRevision(Some(value)),
                ) => Some(value.as_str()),
                _ => None,
            };
            if let Some(asked) = asked {
                let next = UNOBSERVED + 1 + values.len() as InternedValue;
                values.entry(asked).or_insert(next);
            }
        }
        Self(values)
    }

    fn number(&self, value: &str) -> InternedValue {
        self.0.get(value).copied().unwrap_or(UNOBSERVED)
    }

    /// Returns the effect of an operation, or `None` if it says nothing about the register.
    fn effect(&self, one: &LinearizabilityHistoryOperation) -> Option<LinearizabilityRegisterEffect> {
        let rejected = match &one.response {
            RegisterResult::Failed | RegisterResult::Listed(..) => return None,
            RegisterResult::Rejected(_) | RegisterResult::RejectedWithoutRevision => true,
            RegisterResult::Done(_)
            | RegisterResult::DoneWithoutRevision
            | RegisterResult::Value(..)
            | RegisterResult::ValueWithoutRevision(_)
            | RegisterResult::Unknown => false,
        };
        Some(match (&one.call, rejected) {
            (RegisterOperation::Read, _) => match &one.response {
                RegisterResult::Value(value, _) | RegisterResult::ValueWithoutRevision(value) => {
                    LinearizabilityRegisterEffect::Read(value.as_deref().map_or(ABSENT, |value| self.number(value)))
                }
                _ => return None,
            },
            (RegisterOperation::Exists, _) => match &one.response {
                RegisterResult::Value(value, _) | RegisterResult::ValueWithoutRevision(value) => match value {
                    Some(_) => LinearizabilityRegisterEffect::NoCreate,
                    None => LinearizabilityRegisterEffect::NoDelete,
                },
                _ => return None,
            },
            (RegisterOperation::List, _) => return None,
            (RegisterOperation::Write(value), false) => LinearizabilityRegisterEffect::Write(self.number(value)),
            (RegisterOperation::Write(_), true) => LinearizabilityRegisterEffect::Never,
            (RegisterOperation::Create(value), false) => LinearizabilityRegisterEffect::Create(self.number(value)),
            (RegisterOperation::Create(_), true) => LinearizabilityRegisterEffect::NoCreate,
            (RegisterOperation::Swap(from, to), false) => {
                LinearizabilityRegisterEffect::Swap(self.number(from), self.number(to))
            }
            (RegisterOperation::Swap(from, _), true) => LinearizabilityRegisterEffect::NoSwap(self.number(from)),
            (RegisterOperation::Delete, false) => LinearizabilityRegisterEffect::Delete,
            (RegisterOperation::Delete, true) => LinearizabilityRegisterEffect::NoDelete,
        })
    }
}

/// One possible state of the linearizability search: a register value and the operations that have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LinearizabilitySearchState {
    value: InternedValue,
    /// Bit set of the pending operations that have taken effect, by slot.
    done: u128,
    /// How often each kind of unknown operation has been used, sorted by kind. Unused kinds are omitted.
    used: Vec<(u32, u32)>,
}

impl LinearizabilitySearchState {
    fn uses(&self, kind: u32) -> u32 {
        self.used.binary_search_by_key(&kind, |(kind, _)| *kind).map_or(0, |at| self.used[at].1)
    }

    fn using(&self, kind: u32) -> Vec<(u32, u32)> {
        let mut used = self.used.clone();
        match used.binary_search_by_key(&kind, |(kind, _)| *kind) {
            Ok(at) => used[at].1 += 1,
            Err(at) => used.insert(at, (kind, 1)),
        }
        used
    }

    fn uses_no_more_than(&self, used: &[(u32, u32)]) -> bool {
        self.used.iter().all(|(kind, times)| used.iter().any(|(other, most)| other == kind && times <= most))
    }
}

/// A set of search configurations in which none is made redundant by another.
#[derive(Default)]
struct LinearizabilitySearchFrontier(HashMap<(InternedValue, u128), Vec<LinearizabilitySearchState>>);

impl LinearizabilitySearchFrontier {
    /// Adds a configuration. Returns false if an existing one makes it redundant.
    fn insert(&mut self, one: LinearizabilitySearchState) -> bool {
        let alike = self.0.entry((one.value, one.done)).or_default();
        if alike.iter().any(|known| known.uses_no_more_than(&one.used)) {
            return false;
        }
        alike.retain(|known| !one.uses_no_more_than(&known.used));
        alike.push(one);
        true
    }

    fn into_configurations(self) -> impl Iterator<Item = LinearizabilitySearchState> {
        self.0.into_values().flatten()
    }
}

#[derive(Default)]
struct LinearizabilitySearch {
    /// The effects of the pending operations, by slot. `None` is a free slot.
    pending: Vec<Option<LinearizabilityRegisterEffect>>,
    /// Each kind of unknown operation, with the number that have started.
    unknown: Vec<(LinearizabilityRegisterEffect, u32)>,
    numbers: HashMap<LinearizabilityRegisterEffect, usize>,
    /// The kinds of unknown compare-and-swap, by the value that they expect. The other kinds are in `others`.
    swaps_by_value: HashMap<InternedValue, Vec<usize>>,
    others: Vec<usize>,
    steps: usize,
}

impl LinearizabilitySearch {
    /// Linearizes every pending read-only operation that is possible now, which never rules out a solution.
    fn linearize_reads(&self, one: &mut LinearizabilitySearchState) {
        for (slot, effect) in self.pending.iter().enumerate() {
            if effect.is_some_and(|effect| effect.is_read_only() && effect.apply_to(one.value).is_some()) {
                one.done |= 1 << slot;
            }
        }
    }

    /// Assigns a slot to an operation that starts. Returns `None` if too many are pending.
    fn begin(&mut self, effect: LinearizabilityRegisterEffect) -> Option<usize> {
        let slot = self.pending.iter().position(Option::is_none).unwrap_or(self.pending.len());
        if slot >= MAX_CONCURRENT_OPERATIONS {
            return None;
        }
        if slot == self.pending.len() {
            self.pending.push(None);
        }
        self.pending[slot] = Some(effect);
        Some(slot)
    }

    fn begin_unknown(&mut self, effect: LinearizabilityRegisterEffect) {
        let next = self.unknown.len();
        let number = *self.numbers.entry(effect).or_insert(next);
        if number == next {
            self.unknown.push((effect, 0));
            match effect {
                LinearizabilityRegisterEffect::Swap(from, _) => {
                    self.swaps_by_value.entry(from).or_default().push(number)
                }
                _ => self.others.push(number),
            }
        }
        self.unknown[number].1 += 1;
    }

    /// Ends the operation in `slot`. Returns all configurations in which it has taken effect, or `None` if the search
    /// gave up.
    fn end(&mut self, slot: usize, all: Vec<LinearizabilitySearchState>) -> Option<Vec<LinearizabilitySearchState>> {
        let mask = 1u128 << slot;
        let mut after = LinearizabilitySearchFrontier::default();
        let mut tried = LinearizabilitySearchFrontier::default();
        let mut next = Vec::new();
        for mut one in all {
            if one.done & mask == 0 {
                tried.insert(one.clone());
                next.push(one);
            } else {
                one.done &= !mask;
                after.insert(one);
            }
        }
        while let Some(one) = next.pop() {
            self.steps += 1;
            if self.steps > MAX_SEARCH_STEPS {
                return None;
            }
            let mut reach = |current_value: InternedValue, done: u128, used: Vec<(u32, u32)>| {
                let mut reached = LinearizabilitySearchState { value: current_value, done: one.done | done, used };
                self.linearize_reads(&mut reached);
                if reached.done & mask != 0 {
                    reached.done &= !mask;
                    after.insert(reached);
                } else if tried.insert(reached.clone()) {
                    next.push(reached);
                }
            };
            for (at, effect) in self.pending.iter().enumerate() {
                let free = one.done & (1 << at) == 0;
                if let Some(current_value) = effect.filter(|_| free).and_then(|effect| effect.apply_to(one.value)) {
                    reach(current_value, 1 << at, one.used.clone());
                }
            }
            for number in self.others.iter().chain(self.swaps_by_value.get(&one.value).into_iter().flatten()) {
                let (effect, begun) = self.unknown[*number];
                let kind = *number as u32;
                if let Some(current_value) =
                    effect.apply_to(one.value).filter(|current_value| *current_value != one.value)
                    && one.uses(kind) < begun
                {
                    reach(current_value, 0, one.using(kind));
                }
            }
        }
        self.pending[slot] = None;
        Some(after.into_configurations().collect())
    }
}

/// Searches for a linearization of one register's operations.
pub fn check_linearizable(history: &[&LinearizabilityHistoryOperation]) -> LinearizabilityResult {
    let values = LinearizabilityValueInterner::from_history(history);
    let effects: Vec<Option<LinearizabilityRegisterEffect>> = history.iter().map(|one| values.effect(one)).collect();
    let mut times: Vec<(u64, bool, usize)> = Vec::new();
    for (call, one) in history.iter().enumerate().filter(|(call, _)| effects[*call].is_some()) {
        times.push((one.begun, false, call));
        if one.response != RegisterResult::Unknown {
            times.push((one.ended.unwrap_or(u64::MAX), true, call));
        }
    }
    times.sort_unstable();
    let mut search = LinearizabilitySearch::default();
    let mut slots: HashMap<usize, usize> = HashMap::new();
    let mut all = vec![LinearizabilitySearchState { value: ABSENT, done: 0, used: Vec::new() }];
    for (_, is_end, call) in times {
        let Some(effect) = effects[call] else { continue };
        if is_end {
            let Some(slot) = slots.remove(&call) else { continue };
            match search.end(slot, all) {
                None => return LinearizabilityResult::Unknown,
                Some(none) if none.is_empty() => return LinearizabilityResult::NotLinearizable,
                Some(after) => all = after,
            }
        } else if history[call].response == RegisterResult::Unknown {
            search.begin_unknown(effect);
        } else {
            let Some(slot) = search.begin(effect) else { return LinearizabilityResult::Unknown };
            slots.insert(call, slot);
            all.iter_mut().for_each(|one| search.linearize_reads(one));
        }
    }
    LinearizabilityResult::Linearizable
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts the result for operations given as `(begun, ended, request, response)`.
    fn check(history: &[(u64, u64, RegisterOperation, RegisterResult)], good: bool) {
        let operations: Vec<LinearizabilityHistoryOperation> = history
            .iter()
            .map(|(begun, ended, call, response)| LinearizabilityHistoryOperation {
                client: "c".into(),
                name: "r".into(),
                call: call.clone(),
                begun: *begun,
                ended: Some(*ended),
                response: response.clone(),
            })
            .collect();
        let all: Vec<&LinearizabilityHistoryOperation> = operations.iter().collect();
        let expected = if good { LinearizabilityResult::Linearizable } else { LinearizabilityResult::NotLinearizable };
        assert_eq!(check_linearizable(&all), expected, "{history:?}");
    }

    fn write(value: &str) -> RegisterOperation {
        RegisterOperation::Write(value.into())
    }

    fn swap(from: &str, to: &str) -> RegisterOperation {
        RegisterOperation::Swap(from.into(), to.into())
    }

    fn read(value: &str) -> RegisterResult {
        RegisterResult::Value(if value.is_empty() { None } else { Some(value.into()) }, 0)
    }

    #[test]
    fn good_histories_pass() {
        check(&[], true);
        check(&[(0, 1, write("a"), RegisterResult::Done(0)), (2, 3, RegisterOperation::Read, read("a"))], true);
        // Concurrent operations may be ordered either way.
        check(&[(0, 3, write("a"), RegisterResult::Done(0)), (1, 2, RegisterOperation::Read, read(""))], true);
        check(&[(0, 3, write("a"), RegisterResult::Done(0)), (1, 2, RegisterOperation::Read, read("a"))], true);
        // An unknown write may be seen late or never.
        check(
            &[
                (0, 1, write("a"), RegisterResult::Unknown),
                (2, 3, RegisterOperation::Read, read("")),
                (4, 5, RegisterOperation::Read, read("a")),
            ],
            true,
        );
        check(&[(0, 1, write("a"), RegisterResult::Unknown), (2, 3, RegisterOperation::Read, read(""))], true);
        check(
            &[
                (0, 1, RegisterOperation::Create("a".into()), RegisterResult::Done(0)),
                (2, 3, RegisterOperation::Create("b".into()), RegisterResult::Rejected(0)),
            ],
            true,
        );
        check(
            &[
                (0, 1, write("a"), RegisterResult::Done(0)),
                (2, 5, swap("a", "b"), RegisterResult::Done(0)),
                (3, 4, swap("a", "c"), RegisterResult::Rejected(0)),
                (6, 7, RegisterOperation::Delete, RegisterResult::Done(0)),
                (8, 9, RegisterOperation::Delete, RegisterResult::Rejected(0)),
                (10, 11, RegisterOperation::Read, read("")),
            ],
            true,
        );
    }

    #[test]
    fn known_bad_histories_fail() {
        // A stale read.
        check(&[(0, 1, write("a"), RegisterResult::Done(0)), (2, 3, RegisterOperation::Read, read(""))], false);
        // A lost write.
        check(
            &[
                (0, 1, write("a"), RegisterResult::Done(0)),
                (2, 3, write("b"), RegisterResult::Done(0)),
                (4, 5, RegisterOperation::Read, read("a")),
            ],
            false,
        );
        // Two readers see two orders.
        check(
            &[
                (0, 9, write("a"), RegisterResult::Done(0)),
                (0, 9, write("b"), RegisterResult::Done(0)),
                (1, 2, RegisterOperation::Read, read("a")),
                (3, 4, RegisterOperation::Read, read("b")),
                (5, 6, RegisterOperation::Read, read("a")),
            ],
            false,
        );
        // Two swaps of one value.
        check(
            &[
                (0, 1, write("a"), RegisterResult::Done(0)),
                (2, 5, swap("a", "b"), RegisterResult::Done(0)),
                (3, 4, swap("a", "c"), RegisterResult::Done(0)),
            ],
            false,
        );
        // A value that was never written, and a deleted one that returns.
        check(&[(0, 1, RegisterOperation::Read, read("x"))], false);
        check(
            &[
                (0, 1, write("a"), RegisterResult::Done(0)),
                (2, 3, RegisterOperation::Delete, RegisterResult::Done(0)),
                (4, 5, RegisterOperation::Read, read("a")),
            ],
            false,
        );
        // A create that was rejected although the register did not exist.
        check(&[(0, 1, RegisterOperation::Create("a".into()), RegisterResult::Rejected(0))], false);
        // An unknown write takes effect after its beginning, not before.
        check(&[(0, 1, RegisterOperation::Read, read("a")), (2, 3, write("a"), RegisterResult::Unknown)], false);
    }

    /// Checks linearizability by trying every order.
    fn some_order_explains(history: &[LinearizabilityHistoryOperation]) -> bool {
        fn go(left: &[&LinearizabilityHistoryOperation], current_value: Option<&str>) -> bool {
            if left.iter().all(|one| one.response == RegisterResult::Unknown) {
                return true;
            }
            (0..left.len()).any(|at| {
                let one = left[at];
                // Operations that ended before this one began must come first.
                let is_next = left
                    .iter()
                    .all(|other| other.response == RegisterResult::Unknown || other.ended >= Some(one.begun));
                let (is_done, after) = match &one.call {
                    RegisterOperation::Read | RegisterOperation::Exists | RegisterOperation::List => {
                        (true, current_value)
                    }
                    RegisterOperation::Write(value) => (true, Some(value.as_str())),
                    RegisterOperation::Create(value) => (current_value.is_none(), Some(value.as_str())),
                    RegisterOperation::Swap(from, to) => (current_value == Some(from), Some(to.as_str())),
                    RegisterOperation::Delete => (current_value.is_some(), None),
                };
                let is_right = match &one.response {
                    RegisterResult::Value(value, _) => value.as_deref() == current_value,
                    RegisterResult::Done(_) => is_done,
                    RegisterResult::Rejected(_) => !is_done,
                    _ => true,
                };
                let rest: Vec<&LinearizabilityHistoryOperation> =
                    left.iter().enumerate().filter(|(other, _)| *other != at).map(|(_, one)| *one).collect();
                // An unknown operation may also never take effect, which the base case allows.
                is_next && is_right && go(&rest, if is_done { after } else { current_value })
            })
        }
        go(&history.iter().collect::<Vec<_>>(), None)
    }

    #[test]
    fn the_search_agrees_with_brute_force() {
        let mut random = crate::SeededRng::new(1);
        let mut good = 0;
        let mut bad = 0;
        for number in 0..20_000 {
            let mut some = |of: &[&str]| random.pick(of).map_or_else(String::new, ToString::to_string);
            let mut drawn = Vec::new();
            for _ in 0..6 {
                let value = some(&["a", "b", "c"]);
                let other = some(&["a", "b", "c"]);
                let call = match some(&["read", "read", "write", "create", "swap", "delete"]).as_str() {
                    "read" => RegisterOperation::Read,
                    "write" => RegisterOperation::Write(value.clone()),
                    "create" => RegisterOperation::Create(value.clone()),
                    "swap" => RegisterOperation::Swap(other, value.clone()),
                    _ => RegisterOperation::Delete,
                };
                let response = match (&call, some(&["done", "done", "refused", "unknown"]).as_str()) {
                    (RegisterOperation::Read, "refused") => RegisterResult::Value(None, 0),
                    (RegisterOperation::Read, _) => RegisterResult::Value(Some(value), 0),
                    (RegisterOperation::Write(_), "done" | "refused") | (_, "done") => RegisterResult::Done(0),
                    (_, "refused") => RegisterResult::Rejected(0),
                    _ => RegisterResult::Unknown,
                };
                drawn.push((call, response));
            }
            let operation = |(call, response): (RegisterOperation, RegisterResult)| {
                let begun = random.between(0, 12);
                let ended = Some(begun + random.between(0, 6));
                LinearizabilityHistoryOperation { client: "c".into(), name: "r".into(), call, begun, ended, response }
            };
            let history: Vec<LinearizabilityHistoryOperation> = drawn.into_iter().map(operation).collect();
            let expected = some_order_explains(&history);
            *if expected { &mut good } else { &mut bad } += 1;
            let verdict = check_linearizable(&history.iter().collect::<Vec<_>>());
            assert_eq!(
                verdict,
                if expected { LinearizabilityResult::Linearizable } else { LinearizabilityResult::NotLinearizable },
                "{number}: {history:#?}"
            );
        }
        assert!(good > 1_000 && bad > 1_000, "both kinds: {good} and {bad}");
    }

    /// A backtracking search over the whole history would give up on this one.
    #[test]
    fn a_long_history_with_many_unknown_operations_is_decided() {
        let mut operations = Vec::new();
        let mut one = |begun: u64, ended: u64, call: RegisterOperation, response: RegisterResult| {
            let client = "c".into();
            let name = "r".into();
            operations.push(LinearizabilityHistoryOperation {
                client,
                name,
                call,
                begun,
                ended: Some(ended),
                response,
            });
        };
        for round in 0..100 {
            let at = round * 100;
            for client in 0..5 {
                one(at, at + 50, write(&format!("{round}-{client}")), RegisterResult::Done(0));
                one(
                    at,
                    at + 50,
                    swap(&format!("{round}-{client}"), &format!("lost-{round}-{client}")),
                    RegisterResult::Unknown,
                );
            }
            one(at + 10, at + 60, RegisterOperation::Delete, RegisterResult::Unknown);
            one(at + 70, at + 80, RegisterOperation::Read, read(&format!("{round}-{}", round % 5)));
            one(at + 90, at + 95, RegisterOperation::Create("no".into()), RegisterResult::Rejected(0));
        }
        let check =
            |operations: &[LinearizabilityHistoryOperation]| check_linearizable(&operations.iter().collect::<Vec<_>>());
        assert_eq!(check(&operations), LinearizabilityResult::Linearizable);
        let client = "c".into();
        let name = "r".into();
        let stale = LinearizabilityHistoryOperation {
            client,
            name,
            call: RegisterOperation::Read,
            begun: 20_000,
            ended: Some(20_001),
            response: read("1-1"),
        };
        operations.push(stale);
        assert_eq!(check(&operations), LinearizabilityResult::NotLinearizable);
    }

    #[test]
    fn too_many_concurrent_operations_give_an_unknown_result() {
        let crowd: Vec<LinearizabilityHistoryOperation> = (0..=MAX_CONCURRENT_OPERATIONS as u64)
            .map(|number| LinearizabilityHistoryOperation {
                client: format!("c{number}"),
                name: "r".into(),
                call: write("a"),
                begun: 0,
                ended: Some(1),
                response: RegisterResult::Done(0),
            })
            .collect();
        let verdict = check_linearizable(&crowd.iter().collect::<Vec<_>>());
        assert_eq!(verdict, LinearizabilityResult::Unknown);
        assert!(describe(verdict, "r", crowd.len()).is_some_and(|(bad, reason)| !bad && reason.contains("given up")));
    }
}
