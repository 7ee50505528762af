//! The `registers` workload: clients read and change a few registers through random masters. Every value is written
//! once, so a read identifies the write that it saw.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use state::{Command, CommandOutcome, CommandRejection, Precondition, Resource, Revision, StoreTransactionOp};

use super::{key, put, value};
use crate::SeededRng;
use crate::sim::checkers::{RegisterOperation, RegisterResult};
use crate::sim::cluster::{SimCluster, SimMasterProcess};
use crate::sim::observe::{GROUP, RESOURCE};

const CLIENTS: usize = 4;
const REGISTERS: u64 = 5;
/// Maximum pause between two requests, in milliseconds.
const THINK_MS: u64 = 120;

/// Returns whether the test object with this name is a register.
pub fn is_register(name: &str) -> bool {
    name.strip_prefix('r').is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Runs the register clients until the workloads are stopped.
pub async fn run(cluster: Arc<SimCluster>, mut random: SeededRng) {
    let clients = (1..=CLIENTS).map(|number| {
        let client = RegisterClient {
            world: cluster.clone(),
            name: format!("c{number}"),
            random: random.fork(),
            known: BTreeMap::new(),
            write_count: 0,
        };
        client.run()
    });
    join_all(clients).await;
}

struct RegisterClient {
    world: Arc<SimCluster>,
    name: String,
    random: SeededRng,
    /// The value and revision of each register, as this client last saw it.
    known: BTreeMap<String, (String, Revision)>,
    write_count: u64,
}

impl RegisterClient {
    async fn run(mut self) {
        while !self.world.stop_workloads.is_cancelled() {
            let register = format!("r{}", self.random.between(1, REGISTERS + 1));
            let processes = self.world.processes();
            if let Some((_, process)) = self.random.pick(&processes) {
                self.call(process, &register).await;
            }
            self.world.think(self.random.between(0, THINK_MS)).await;
        }
    }

    fn next_value(&mut self) -> String {
        self.write_count += 1;
        format!("{}-{}", self.name, self.write_count)
    }

    async fn call(&mut self, process: &SimMasterProcess, register: &str) {
        let (call, command) = match self.random.between(0, 100) {
            0..8 => return self.list(process).await,
            8..35 => return self.read(process, register).await,
            35..60 => {
                let value = self.next_value();
                (RegisterOperation::Write(value.clone()), put(register, &value))
            }
            60..85 => {
                let Some((known, revision)) = self.known.get(register).cloned() else {
                    return self.read(process, register).await;
                };
                let value = self.next_value();
                let preconditions = vec![Precondition::revision(key(register), revision)];
                (RegisterOperation::Swap(known, value.clone()), Command { preconditions, ..put(register, &value) })
            }
            85..93 => {
                let value = self.next_value();
                let preconditions = vec![Precondition::absent(key(register))];
                (RegisterOperation::Create(value.clone()), Command { preconditions, ..put(register, &value) })
            }
            _ => (
                RegisterOperation::Delete,
                Command { ops: vec![StoreTransactionOp::delete(key(register))], ..Command::default() },
            ),
        };
        let number = self.world.checker.begin(&self.name, register, call.clone());
        let outcome = tokio::select! {
            biased;
            () = process.shutdown.cancelled() => Err(replica::Error::Unknown("the connection was reset".into())),
            outcome = process.replica.propose(command) => outcome,
        };
        let response = classify_outcome(&call, outcome);
        if let (Some(value), RegisterResult::Done(revision)) = (call.written_value(), &response) {
            self.known.insert(register.to_owned(), (value.to_owned(), *revision));
        }
        self.world.checker.end(number, response);
    }

    async fn list(&mut self, process: &SimMasterProcess) {
        let number = self.world.checker.begin(&self.name, "", RegisterOperation::List);
        let state = tokio::select! {
            biased;
            () = process.shutdown.cancelled() => None,
            state = process.replica.read() => state.ok(),
        };
        let Some(state) = state else { return self.world.checker.end(number, RegisterResult::Failed) };
        let things = state.list(Resource::new(GROUP, RESOURCE), None).filter(|(key, _)| is_register(&key.name));
        let all = things.map(|(key, record)| (key.name.clone(), value(record))).collect();
        self.world.checker.end(number, RegisterResult::Listed(all, state.revision()));
    }

    async fn read(&mut self, process: &SimMasterProcess, register: &str) {
        let number = self.world.checker.begin(&self.name, register, RegisterOperation::Read);
        let state = tokio::select! {
            biased;
            () = process.shutdown.cancelled() => None,
            state = process.replica.read() => state.ok(),
        };
        let Some(state) = state else { return self.world.checker.end(number, RegisterResult::Failed) };
        let stored = state.get(&key(register)).map(|record| (value(record), record.revision));
        self.world.checker.end(number, RegisterResult::Value(stored.clone().map(|(value, _)| value), state.revision()));
        match stored {
            Some(stored) => self.known.insert(register.to_owned(), stored),
            None => self.known.remove(register),
        };
    }
}

/// Converts the outcome of the proposal for `call` to the response that the history records.
pub(crate) fn classify_outcome(
    call: &RegisterOperation,
    outcome: Result<CommandOutcome, replica::Error>,
) -> RegisterResult {
    match outcome {
        Ok(CommandOutcome { rejection: Some(CommandRejection::StoreFull(_)), .. }) => RegisterResult::Failed,
        Ok(outcome) if outcome.rejection.is_some() => RegisterResult::Rejected(outcome.revision),
        // Nothing was there to delete.
        Ok(outcome) if *call == RegisterOperation::Delete && outcome.revisions.first() == Some(&0) => {
            RegisterResult::Rejected(outcome.revision)
        }
        Ok(outcome) => RegisterResult::Done(outcome.revisions.first().copied().unwrap_or_default()),
        Err(replica::Error::Unknown(_)) => RegisterResult::Unknown,
        Err(_) => RegisterResult::Failed,
    }
}
