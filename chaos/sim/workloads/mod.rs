//! The registry of simulated workloads: what clients and leaders do while faults are injected. To add one, write a file
//! and add an entry to `ALL`.

pub mod configs;
pub(super) mod controllers;
mod custom_resources;
mod deployments;
mod hoard;
mod quotas;
pub mod registers;
mod services;
pub(super) mod steady;
pub mod terms;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use state::{Command, Key, PutObjectOp, Record, RecordHeader, StoreTransactionOp};

use super::cluster::SimCluster;
use super::observe::{GROUP, RESOURCE};
use crate::SeededRng;

/// A client workload of the simulation. It runs until the workloads are stopped.
pub struct SimClientWorkload {
    /// The name by which the workload is selected and reported.
    pub name: &'static str,
    /// A one-line description of the workload.
    pub about: &'static str,
    /// Runs the workload against a simulated cluster.
    pub run: fn(Arc<SimCluster>, SeededRng) -> BoxFuture<'static, ()>,
}

/// All workloads of the simulation.
pub const ALL: &[SimClientWorkload] = &[
    SimClientWorkload {
        name: "registers",
        about: "clients read, write, create, swap and delete a few keys through any master",
        run: |world, random| Box::pin(registers::run(world, random)),
    },
    SimClientWorkload {
        name: "configs",
        about: "ConfigMaps are created, read, listed, replaced, deleted and watched through any master's API server",
        run: |world, random| Box::pin(configs::run(world, random)),
    },
    SimClientWorkload {
        name: "deployments",
        about: "deployments are created, scaled, rolled out and deleted through any master's API server",
        run: |world, random| Box::pin(deployments::run(world, random)),
    },
    SimClientWorkload {
        name: "services",
        about: "services that compete for addresses and ports are created and deleted through any master's API server",
        run: |world, random| Box::pin(services::run(world, random)),
    },
    SimClientWorkload {
        name: "hoard",
        about: "if the store quota is small, the store is filled until writes are rejected, and emptied",
        run: |world, random| Box::pin(hoard::run(world, random)),
    },
    SimClientWorkload {
        name: "terms",
        about: "each leader writes its term, fenced by that term",
        run: |world, random| Box::pin(terms::run(world, random)),
    },
    SimClientWorkload {
        name: "quotas",
        about: "clients request more than a ResourceQuota allows, through any master's API server, while it is changed",
        run: |world, random| Box::pin(quotas::run(world, random)),
    },
    SimClientWorkload {
        name: "custom-resources",
        about: "CustomResourceDefinitions with clashing names are created, changed and deleted while their objects are",
        run: |world, random| Box::pin(custom_resources::run(world, random)),
    },
    SimClientWorkload {
        name: "statefulsets",
        about: "StatefulSets are created, scaled, rolled out and deleted, and their pods are deleted",
        run: |world, random| Box::pin(controllers::stateful_sets(world, random)),
    },
    SimClientWorkload {
        name: "daemonsets",
        about: "a DaemonSet is created, rolled out and deleted while the labels of nodes change",
        run: |world, random| Box::pin(controllers::daemon_sets(world, random)),
    },
    SimClientWorkload {
        name: "jobs",
        about: "one Job after another runs to completion, with and without indexes",
        run: |world, random| Box::pin(controllers::jobs(world, random)),
    },
];

/// Returns the store key of the test object with the given name.
pub fn key(name: &str) -> Key {
    Key::new(GROUP, RESOURCE, "", name)
}

/// Returns a command that creates or replaces a test object.
pub fn put(name: &str, value: &str) -> Command {
    const BEFORE: &str = "{\"metadata\":{\"resourceVersion\":";
    let body: Bytes = format!("{BEFORE}}},\"value\":\"{value}\"}}").into();
    let header = RecordHeader { uid: format!("uid-{name}"), ..RecordHeader::default() };
    let put = PutObjectOp { key: key(name), header, body, split: BEFORE.len() as u32, managed_fields: Bytes::new() };
    Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() }
}

/// Returns the value of a test object.
pub fn value(record: &Record) -> String {
    let body = String::from_utf8_lossy(&record.body);
    body.rsplit('"').nth(1).unwrap_or_default().to_owned()
}
