//! Withdraws a master that alone avoids an object, and describes the quarantined objects in the status.

pub(crate) mod retry;

use std::collections::BTreeMap;
use std::time::Duration;

use base::health::Registry;
use base::task;
use control::object::quarantine::{list, suspect, suspect_at};
use control::object::query;
use jiff::Timestamp;
use objects::ServedKindSet;
use objects::quarantine::{self, Findings, LEDGER, Quarantine, Role, Suspect, Witness};
use problem::{Code, Problem, Subject};
use replica::Replica;
use state::resource::DEPLOYMENTS;
use state::{Key, Resource, State};

use crate::check::Check;
use crate::peers::members::Members;

/// Maximum number of quarantined objects that the status names. The rest are counted.
const MAX_NAMED_OBJECTS: usize = 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SUSPECT_MACHINE: &str = "Suspect that machine before the object: check its memory and its kernel log (`dmesg`)";
const AWAIT_RETRY: &str = "Wait: each master retries it once the others form a quorum without that master. With two \
                           masters, restart hactl on one at a time";
const GUIDE: &str = "docs/runbooks/troubleshooting.md#an-object-is-quarantined";

/// Keeps the ledger's masters and objects current, and raises [`Check::Quarantine`].
#[derive(Clone)]
pub(crate) struct Monitor {
    pub replica: Replica,
    pub members: Members,
    pub health: Registry<Check>,
}

impl Monitor {
    /// Runs until the future is dropped.
    pub async fn run(self) {
        loop {
            self.record_masters();
            if quarantine::is_active() {
                let monitor = self.clone();
                task::blocking(move || monitor.check_objects()).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn record_masters(&self) {
        let witness = |id: u64| if id == self.members.own_id() { Witness::Local } else { Witness::Master(id) };
        let masters = Vec::from_iter(self.members.cached().into_iter().map(|member| (witness(member.id), member.name)));
        if !masters.is_empty() {
            LEDGER.lock().set_masters(masters);
        }
    }

    fn check_objects(&self) {
        let is_current = self.replica.leadership().borrow().serving;
        let state = self.replica.local_state();
        let keys = list(&state);
        // Replaying the log after a start changes no object.
        if is_current {
            let records = keys.iter().filter_map(|key| state.get(key));
            let revisions = BTreeMap::from_iter(records.map(|record| (suspect(record), record.revision)));
            LEDGER.lock().observe(Role::Master, revisions);
        }

        let evidence = Evidence::current();
        let has_withdrawn = self.health.current().get(Check::Quarantine).is_some();
        match keys.iter().find(|key| evidence.must_withdraw(&suspect_at(&state, key), has_withdrawn)) {
            Some(key) => {
                let message = format!(
                    "is the only one that has crashed on {key}, and leaves leadership and clients to the others"
                );
                self.health.raise(Check::Quarantine, Problem::new(Code::ObjectQuarantined, message, SUSPECT_MACHINE));
            }
            None => self.health.clear(Check::Quarantine),
        }
    }
}

/// Which masters have crashed on which objects.
struct Evidence {
    findings: Findings,
    masters: Vec<(Witness, String)>,
}

impl Evidence {
    fn current() -> Self {
        let ledger = LEDGER.lock();
        Self { findings: ledger.findings(Timestamp::now().as_second()), masters: ledger.masters().to_vec() }
    }

    /// Returns whether only this master avoids a quarantined object, and another master would serve better.
    fn must_withdraw(&self, object: &Suspect, has_withdrawn: bool) -> bool {
        let is_alone = match self.findings.witnesses(object).len() {
            // The quarantine has ended, but the object is avoided until the restart.
            0 => has_withdrawn,
            count => count == 1,
        };
        is_alone && self.masters.iter().any(|(master, _)| *master != Witness::Local && !self.findings.is_alone(*master))
    }

    /// Adds to the problem of an object which masters have crashed on it.
    fn attribute(&self, mut problem: Problem, object: &Suspect) -> Problem {
        let witnesses = self.findings.witnesses(object);
        let crashed = self.masters.iter().filter(|(master, _)| witnesses.contains(master));
        let names = Vec::from_iter(crashed.map(|(_, name)| name.as_str()));
        match names.as_slice() {
            [] => problem.remedy = AWAIT_RETRY.to_owned(),
            [name] if self.masters.len() > 1 => {
                problem.message += &format!(" on {name} only; the other masters process it");
                problem.remedy = SUSPECT_MACHINE.to_owned();
            }
            _ => problem.message += &format!(" on {}", names.join(", ")),
        }
        problem
    }
}

/// Describes the quarantined objects that exist in `state`, one problem each.
pub(crate) fn problems(state: &State) -> Vec<Problem> {
    let keys = list(state);
    let quarantine = quarantine::snapshot();
    let evidence = Evidence::current();
    let problem_of = |key: &Key| evidence.attribute(describe(state, key, &quarantine), &suspect_at(state, key));
    let mut problems = Vec::from_iter(keys.iter().take(MAX_NAMED_OBJECTS).map(problem_of));
    if let Some(next) = keys.iter().nth(MAX_NAMED_OBJECTS) {
        let message = format!("{} more objects are quarantined, beginning with {next}", keys.len() - MAX_NAMED_OBJECTS);
        let remedy = "Resolve the others, and the status names these";
        problems.push(Problem::new(Code::ObjectQuarantined, message, remedy).about(subject(next)));
    }
    problems
}

fn describe(state: &State, key: &Key, quarantine: &Quarantine) -> Problem {
    let delete = kubectl("delete", key);
    let controller = controller_of(state, key);
    let covers_all = |controller: &Key| {
        let uid = state.get(controller).map(|record| record.header.uid.clone());
        uid.is_some_and(|uid| quarantine.controllers.contains(&(uid, key.namespace.clone())))
    };

    // Deleting such objects first would take the application down, because their replacements never start.
    if let Some(controller) = controller
        && covers_all(controller)
    {
        let repair = match controller_of(state, controller) {
            Some(owner) if Resource::of(owner) == DEPLOYMENTS => {
                format!("correct {owner} or run `{}`", kubectl("rollout restart", owner))
            }
            _ => "replace that controller".to_owned(),
        };
        let message = format!(
            "{key} is quarantined like every present and future object of {controller}, because two of them have \
             crashed hactl"
        );
        let remedy = format!("Read {GUIDE} first. Then {repair}, and only then run `{delete}`");
        return Problem::new(Code::ObjectQuarantined, message, remedy).about(subject(key));
    }

    let origin = controller.map(|controller| format!(" (created by {controller})")).unwrap_or_default();
    let message = format!("{key}{origin} is quarantined, because processing it has crashed hactl");
    let remedy = format!("Read {GUIDE} first; `{delete}` removes it at once");
    Problem::new(Code::ObjectQuarantined, message, remedy).about(subject(key))
}

/// The resource stands for the kind of a custom object, because a quarantined object must not be parsed.
fn subject(key: &Key) -> Subject {
    let builtin = ServedKindSet::builtin().by_resource(&key.group, &key.resource);
    let kind = builtin.map_or(&key.resource, |builtin| &builtin.kind);
    Subject::object(kind, &key.namespace, &key.name)
}

fn controller_of<'a>(state: &'a State, key: &Key) -> Option<&'a Key> {
    state.by_uid(query::controller_of(state.get(key)?)?)
}

/// Returns the kubectl command that applies `verb` to one object.
fn kubectl(verb: &str, key: &Key) -> String {
    let mut command = format!("kubectl {verb} {}", Key { namespace: String::new(), ..key.clone() });
    if !key.namespace.is_empty() {
        command += &format!(" -n {}", key.namespace);
    }
    command
}

#[cfg(test)]
mod tests {
    use control::object::record;
    use objects::kinds::builtin::{DEPLOYMENT, NAMESPACE, POD, REPLICA_SET};
    use serde_json::json;
    use state::resource::PODS;
    use state::{Command, RaftEntryId, StoreTransactionOp};

    use super::*;

    /// Returns the evidence of masters `m0` (this one), `m1` and so on. Each has crashed twice on its UID, if any.
    fn evidence(uids: &[&str]) -> Evidence {
        let mut ledger = quarantine::Ledger::new(String::new());
        let mut masters = Vec::new();
        for (id, uid) in (0_u64..).zip(uids) {
            let witness = if id == 0 { Witness::Local } else { Witness::Master(id) };
            ledger.set_log(witness, &format!("{uid}  \n").repeat(2), 0);
            masters.push((witness, format!("m{id}")));
        }
        Evidence { findings: ledger.findings(0), masters }
    }

    #[test]
    fn a_master_withdraws_only_if_another_would_serve_better() {
        let object = Suspect::new("a", "", "");
        assert!(evidence(&["a", "", ""]).must_withdraw(&object, false));
        assert!(!evidence(&["a"]).must_withdraw(&object, false));
        assert!(!evidence(&["a", "a", ""]).must_withdraw(&object, true));
        assert!(!evidence(&["a", "b", "c"]).must_withdraw(&object, true));
        for has_withdrawn in [false, true] {
            assert_eq!(evidence(&["", "", ""]).must_withdraw(&object, has_withdrawn), has_withdrawn);
        }
    }

    #[test]
    fn the_status_names_only_the_masters_that_crashed() {
        let object = Suspect::new("a", "", "");
        let problem = || Problem::new(Code::ObjectQuarantined, "crashed", "Delete it");
        assert_eq!(evidence(&["", "a", "a"]).attribute(problem(), &object).message, "crashed on m1, m2");
        assert_eq!(evidence(&["a", "", ""]).attribute(problem(), &object).remedy, SUSPECT_MACHINE);
    }

    #[test]
    fn pods_whose_replacements_would_not_start_are_not_to_be_deleted_first() {
        let owned_by = |uid| json!([{"uid": uid, "controller": true}]);
        let objects = [
            (&*NAMESPACE, json!({"name": "a", "uid": "a"})),
            (&*DEPLOYMENT, json!({"namespace": "a", "name": "web", "uid": "d"})),
            (&*REPLICA_SET, json!({"namespace": "a", "name": "web-1", "uid": "r", "ownerReferences": owned_by("d")})),
            (&*POD, json!({"namespace": "a", "name": "web-1-x", "uid": "p", "ownerReferences": owned_by("r")})),
        ];
        let mut state = State::default();
        for (index, (kind, metadata)) in (1..).zip(objects) {
            let put = record::put(kind, &json!({"metadata": metadata})).expect("a record");
            let command = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
            state.apply(RaftEntryId { term: 1, index }, &command);
        }
        let pod = PODS.key("a", "web-1-x");
        let mut quarantine = Quarantine { objects: ["p".to_owned()].into(), controllers: [].into() };

        let alone = describe(&state, &pod, &quarantine);
        assert_eq!(alone.code, Code::ObjectQuarantined);
        assert_eq!(alone.subject, Subject::object("Pod", "a", "web-1-x"));
        assert!(alone.remedy.contains("`kubectl delete pods/web-1-x -n a` removes it at once"), "{alone}");

        quarantine.controllers.insert(("r".into(), "a".into()));
        let with_all = describe(&state, &pod, &quarantine).remedy;
        assert!(with_all.contains("`kubectl rollout restart deployments.apps/web -n a`, and only then"), "{with_all}");
    }
}
