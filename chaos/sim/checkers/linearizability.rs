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

use super::{RegisterOperation, RegisterRequest, RegisterResponse, SimulationHistory};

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
    let mut histories: BTreeMap<&str, Vec<&RegisterOperation>> = BTreeMap::new();
    for one in &record.operations {
        // A write with an unknown outcome that no watcher ever saw had no effect.
        let vanished = one.response == RegisterResponse::Unknown
            && one.call.written_value().is_some_and(|value| !written.contains(value));
        if !vanished && one.call != RegisterRequest::List {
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
enum RegisterEffect {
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

impl RegisterEffect {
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
struct ValueInterner<'a>(HashMap<&'a str, InternedValue>);

impl<'a> ValueInterner<'a> {
    fn from_history(history: &[&'a RegisterOperation]) -> Self {
        let mut values = HashMap::new();
        for one in history {
            let asked = match (&one.call, &one.response) {
                (RegisterRequest::Swap(from, _), _) => Some(from.as_str()),
                (
                    RegisterRequest::Read,
                    RegisterResponse::Value(Some(value), _) | RegisterResponse::ValueWithoutRevision(Some(value)),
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
    fn effect(&self, one: &RegisterOperation) -> Option<RegisterEffect> {
        let rejected = match &one.response {
            RegisterResponse::Failed | RegisterResponse::Listed(..) => return None,
            RegisterResponse::Rejected(_) | RegisterResponse::RejectedWithoutRevision => true,
            RegisterResponse::Done(_)
            | RegisterResponse::DoneWithoutRevision
            | RegisterResponse::Value(..)
            | RegisterResponse::ValueWithoutRevision(_)
            | RegisterResponse::Unknown => false,
        };
        Some(match (&one.call, rejected) {
            (RegisterRequest::Read, _) => match &one.response {
                RegisterResponse::Value(value, _) | RegisterResponse::ValueWithoutRevision(value) => {
                    RegisterEffect::Read(value.as_deref().map_or(ABSENT, |value| self.number(value)))
                }
                _ => return None,
            },
            (RegisterRequest::List, _) => return None,
            (RegisterRequest::Write(value), false) => RegisterEffect::Write(self.number(value)),
            (RegisterRequest::Write(_), true) => RegisterEffect::Never,
            (RegisterRequest::Create(value), false) => RegisterEffect::Create(self.number(value)),
            (RegisterRequest::Create(_), true) => RegisterEffect::NoCreate,
            (RegisterRequest::Swap(from, to), false) => RegisterEffect::Swap(self.number(from), self.number(to)),
            (RegisterRequest::Swap(from, _), true) => RegisterEffect::NoSwap(self.number(from)),
            (RegisterRequest::Delete, false) => RegisterEffect::Delete,
            (RegisterRequest::Delete, true) => RegisterEffect::NoDelete,
        })
    }
}

/// One possible state of the linearizability search: a register value and the operations that have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SearchConfiguration {
    value: InternedValue,
    /// Bit set of the pending operations that have taken effect, by slot.
    done: u128,
    /// How often each kind of unknown operation has been used, sorted by kind. Unused kinds are omitted.
    used: Vec<(u32, u32)>,
}

impl SearchConfiguration {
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
struct SearchFrontier(HashMap<(InternedValue, u128), Vec<SearchConfiguration>>);

impl SearchFrontier {
    /// Adds a configuration. Returns false if an existing one makes it redundant.
    fn insert(&mut self, one: SearchConfiguration) -> bool {
        let alike = self.0.entry((one.value, one.done)).or_default();
        if alike.iter().any(|known| known.uses_no_more_than(&one.used)) {
            return false;
        }
        alike.retain(|known| !one.uses_no_more_than(&known.used));
        alike.push(one);
        true
    }

    fn into_configurations(self) -> impl Iterator<Item = SearchConfiguration> {
        self.0.into_values().flatten()
    }
}

#[derive(Default)]
struct LinearizabilitySearch {
    /// The effects of the pending operations, by slot. `None` is a free slot.
    pending: Vec<Option<RegisterEffect>>,
    /// Each kind of unknown operation, with the number that have started.
    unknown: Vec<(RegisterEffect, u32)>,
    numbers: HashMap<RegisterEffect, usize>,
    /// The kinds of unknown compare-and-swap, by the value that they expect. The other kinds are in `others`.
    swaps_by_value: HashMap<InternedValue, Vec<usize>>,
    others: Vec<usize>,
    steps: usize,
}

impl LinearizabilitySearch {
    /// Linearizes every pending read-only operation that is possible now, which never rules out a solution.
    fn linearize_reads(&self, one: &mut SearchConfiguration) {
        for (slot, effect) in self.pending.iter().enumerate() {
            if effect.is_some_and(|effect| effect.is_read_only() && effect.apply_to(one.value).is_some()) {
                one.done |= 1 << slot;
            }
        }
    }

    /// Assigns a slot to an operation that starts. Returns `None` if too many are pending.
    fn begin(&mut self, effect: RegisterEffect) -> Option<usize> {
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

    fn begin_unknown(&mut self, effect: RegisterEffect) {
        let next = self.unknown.len();
        let number = *self.numbers.entry(effect).or_insert(next);
        if number == next {
            self.unknown.push((effect, 0));
            match effect {
                RegisterEffect::Swap(from, _) => self.swaps_by_value.entry(from).or_default().push(number),
                _ => self.others.push(number),
            }
        }
        self.unknown[number].1 += 1;
    }

    /// Ends the operation in `slot`. Returns all configurations in which it has taken effect, or `None` if the search
    /// gave up.
    fn end(&mut self, slot: usize, all: Vec<SearchConfiguration>) -> Option<Vec<SearchConfiguration>> {
        let mask = 1u128 << slot;
        let (mut after, mut tried, mut next) = (SearchFrontier::default(), SearchFrontier::default(), Vec::new());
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
                let mut reached = SearchConfiguration { value: current_value, done: one.done | done, used };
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
                let ((effect, begun), kind) = (self.unknown[*number], *number as u32);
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
pub fn check_linearizable(history: &[&RegisterOperation]) -> LinearizabilityResult {
    let values = ValueInterner::from_history(history);
    let effects: Vec<Option<RegisterEffect>> = history.iter().map(|one| values.effect(one)).collect();
    let mut times: Vec<(u64, bool, usize)> = Vec::new();
    for (call, one) in history.iter().enumerate().filter(|(call, _)| effects[*call].is_some()) {
        times.push((one.begun, false, call));
        if one.response != RegisterResponse::Unknown {
            times.push((one.ended.unwrap_or(u64::MAX), true, call));
        }
    }
    times.sort_unstable();
    let mut search = LinearizabilitySearch::default();
    let mut slots: HashMap<usize, usize> = HashMap::new();
    let mut all = vec![SearchConfiguration { value: ABSENT, done: 0, used: Vec::new() }];
    for (_, is_end, call) in times {
        let Some(effect) = effects[call] else { continue };
        if is_end {
            let Some(slot) = slots.remove(&call) else { continue };
            match search.end(slot, all) {
                None => return LinearizabilityResult::Unknown,
                Some(none) if none.is_empty() => return LinearizabilityResult::NotLinearizable,
                Some(after) => all = after,
            }
        } else if history[call].response == RegisterResponse::Unknown {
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
    fn check(history: &[(u64, u64, RegisterRequest, RegisterResponse)], good: bool) {
        let operations: Vec<RegisterOperation> = history
            .iter()
            .map(|(begun, ended, call, response)| RegisterOperation {
                client: "c".into(),
                name: "r".into(),
                call: call.clone(),
                begun: *begun,
                ended: Some(*ended),
                response: response.clone(),
            })
            .collect();
        let all: Vec<&RegisterOperation> = operations.iter().collect();
        let expected = if good { LinearizabilityResult::Linearizable } else { LinearizabilityResult::NotLinearizable };
        assert_eq!(check_linearizable(&all), expected, "{history:?}");
    }

    fn write(value: &str) -> RegisterRequest {
        RegisterRequest::Write(value.into())
    }

    fn swap(from: &str, to: &str) -> RegisterRequest {
        RegisterRequest::Swap(from.into(), to.into())
    }

    fn read(value: &str) -> RegisterResponse {
        RegisterResponse::Value(if value.is_empty() { None } else { Some(value.into()) }, 0)
    }

    #[test]
    fn good_histories_pass() {
        check(&[], true);
        check(&[(0, 1, write("a"), RegisterResponse::Done(0)), (2, 3, RegisterRequest::Read, read("a"))], true);
        // Concurrent operations may be ordered either way.
        check(&[(0, 3, write("a"), RegisterResponse::Done(0)), (1, 2, RegisterRequest::Read, read(""))], true);
        check(&[(0, 3, write("a"), RegisterResponse::Done(0)), (1, 2, RegisterRequest::Read, read("a"))], true);
        // An unknown write may be seen late or never.
        check(
            &[
                (0, 1, write("a"), RegisterResponse::Unknown),
                (2, 3, RegisterRequest::Read, read("")),
                (4, 5, RegisterRequest::Read, read("a")),
            ],
            true,
        );
        check(&[(0, 1, write("a"), RegisterResponse::Unknown), (2, 3, RegisterRequest::Read, read(""))], true);
        check(
            &[
                (0, 1, RegisterRequest::Create("a".into()), RegisterResponse::Done(0)),
                (2, 3, RegisterRequest::Create("b".into()), RegisterResponse::Rejected(0)),
            ],
            true,
        );
        check(
            &[
                (0, 1, write("a"), RegisterResponse::Done(0)),
                (2, 5, swap("a", "b"), RegisterResponse::Done(0)),
                (3, 4, swap("a", "c"), RegisterResponse::Rejected(0)),
                (6, 7, RegisterRequest::Delete, RegisterResponse::Done(0)),
                (8, 9, RegisterRequest::Delete, RegisterResponse::Rejected(0)),
                (10, 11, RegisterRequest::Read, read("")),
            ],
            true,
        );
    }

    #[test]
    fn known_bad_histories_fail() {
        // A stale read.
        check(&[(0, 1, write("a"), RegisterResponse::Done(0)), (2, 3, RegisterRequest::Read, read(""))], false);
        // A lost write.
        check(
            &[
                (0, 1, write("a"), RegisterResponse::Done(0)),
                (2, 3, write("b"), RegisterResponse::Done(0)),
                (4, 5, RegisterRequest::Read, read("a")),
            ],
            false,
        );
        // Two readers see two orders.
        check(
            &[
                (0, 9, write("a"), RegisterResponse::Done(0)),
                (0, 9, write("b"), RegisterResponse::Done(0)),
                (1, 2, RegisterRequest::Read, read("a")),
                (3, 4, RegisterRequest::Read, read("b")),
                (5, 6, RegisterRequest::Read, read("a")),
            ],
            false,
        );
        // Two swaps of one value.
        check(
            &[
                (0, 1, write("a"), RegisterResponse::Done(0)),
                (2, 5, swap("a", "b"), RegisterResponse::Done(0)),
                (3, 4, swap("a", "c"), RegisterResponse::Done(0)),
            ],
            false,
        );
        // A value that was never written, and a deleted one that returns.
        check(&[(0, 1, RegisterRequest::Read, read("x"))], false);
        check(
            &[
                (0, 1, write("a"), RegisterResponse::Done(0)),
                (2, 3, RegisterRequest::Delete, RegisterResponse::Done(0)),
                (4, 5, RegisterRequest::Read, read("a")),
            ],
            false,
        );
        // A create that was rejected although the register did not exist.
        check(&[(0, 1, RegisterRequest::Create("a".into()), RegisterResponse::Rejected(0))], false);
        // An unknown write takes effect after its beginning, not before.
        check(&[(0, 1, RegisterRequest::Read, read("a")), (2, 3, write("a"), RegisterResponse::Unknown)], false);
    }

    /// Checks linearizability by trying every order.
    fn some_order_explains(history: &[RegisterOperation]) -> bool {
        fn go(left: &[&RegisterOperation], current_value: Option<&str>) -> bool {
            if left.iter().all(|one| one.response == RegisterResponse::Unknown) {
                return true;
            }
            (0..left.len()).any(|at| {
                let one = left[at];
                // Operations that ended before this one began must come first.
                let is_next = left
                    .iter()
                    .all(|other| other.response == RegisterResponse::Unknown || other.ended >= Some(one.begun));
                let (is_done, after) = match &one.call {
                    RegisterRequest::Read | RegisterRequest::List => (true, current_value),
                    RegisterRequest::Write(value) => (true, Some(value.as_str())),
                    RegisterRequest::Create(value) => (current_value.is_none(), Some(value.as_str())),
                    RegisterRequest::Swap(from, to) => (current_value == Some(from), Some(to.as_str())),
                    RegisterRequest::Delete => (current_value.is_some(), None),
                };
                let is_right = match &one.response {
                    RegisterResponse::Value(value, _) => value.as_deref() == current_value,
                    RegisterResponse::Done(_) => is_done,
                    RegisterResponse::Rejected(_) => !is_done,
                    _ => true,
                };
                let rest: Vec<&RegisterOperation> =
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
        let (mut good, mut bad) = (0, 0);
        for number in 0..20_000 {
            let mut some = |of: &[&str]| random.pick(of).map_or_else(String::new, ToString::to_string);
            let mut drawn = Vec::new();
            for _ in 0..6 {
                let (value, other) = (some(&["a", "b", "c"]), some(&["a", "b", "c"]));
                let call = match some(&["read", "read", "write", "create", "swap", "delete"]).as_str() {
                    "read" => RegisterRequest::Read,
                    "write" => RegisterRequest::Write(value.clone()),
                    "create" => RegisterRequest::Create(value.clone()),
                    "swap" => RegisterRequest::Swap(other, value.clone()),
                    _ => RegisterRequest::Delete,
                };
                let response = match (&call, some(&["done", "done", "refused", "unknown"]).as_str()) {
                    (RegisterRequest::Read, "refused") => RegisterResponse::Value(None, 0),
                    (RegisterRequest::Read, _) => RegisterResponse::Value(Some(value), 0),
                    (RegisterRequest::Write(_), "done" | "refused") | (_, "done") => RegisterResponse::Done(0),
                    (_, "refused") => RegisterResponse::Rejected(0),
                    _ => RegisterResponse::Unknown,
                };
                drawn.push((call, response));
            }
            let operation = |(call, response): (RegisterRequest, RegisterResponse)| {
                let begun = random.between(0, 12);
                let ended = Some(begun + random.between(0, 6));
                RegisterOperation { client: "c".into(), name: "r".into(), call, begun, ended, response }
            };
            let history: Vec<RegisterOperation> = drawn.into_iter().map(operation).collect();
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
        let mut one = |begun: u64, ended: u64, call: RegisterRequest, response: RegisterResponse| {
            let (client, name) = ("c".into(), "r".into());
            operations.push(RegisterOperation { client, name, call, begun, ended: Some(ended), response });
        };
        for round in 0..100 {
            let at = round * 100;
            for client in 0..5 {
                one(at, at + 50, write(&format!("{round}-{client}")), RegisterResponse::Done(0));
                one(
                    at,
                    at + 50,
                    swap(&format!("{round}-{client}"), &format!("lost-{round}-{client}")),
                    RegisterResponse::Unknown,
                );
            }
            one(at + 10, at + 60, RegisterRequest::Delete, RegisterResponse::Unknown);
            one(at + 70, at + 80, RegisterRequest::Read, read(&format!("{round}-{}", round % 5)));
            one(at + 90, at + 95, RegisterRequest::Create("no".into()), RegisterResponse::Rejected(0));
        }
        let check = |operations: &[RegisterOperation]| check_linearizable(&operations.iter().collect::<Vec<_>>());
        assert_eq!(check(&operations), LinearizabilityResult::Linearizable);
        let (client, name) = ("c".into(), "r".into());
        let stale = RegisterOperation {
            client,
            name,
            call: RegisterRequest::Read,
            begun: 20_000,
            ended: Some(20_001),
            response: read("1-1"),
        };
        operations.push(stale);
        assert_eq!(check(&operations), LinearizabilityResult::NotLinearizable);
    }

    #[test]
    fn too_many_concurrent_operations_give_an_unknown_result() {
        let crowd: Vec<RegisterOperation> = (0..=MAX_CONCURRENT_OPERATIONS as u64)
            .map(|number| RegisterOperation {
                client: format!("c{number}"),
                name: "r".into(),
                call: write("a"),
                begun: 0,
                ended: Some(1),
                response: RegisterResponse::Done(0),
            })
            .collect();
        let verdict = check_linearizable(&crowd.iter().collect::<Vec<_>>());
        assert_eq!(verdict, LinearizabilityResult::Unknown);
        assert!(describe(verdict, "r", crowd.len()).is_some_and(|(bad, reason)| !bad && reason.contains("given up")));
    }
}
