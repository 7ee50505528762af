//! Reads and writes stored objects: conversion to and from records, JSON access, write intents, Events, and encryption
//! at rest.

pub mod conditions;
pub mod encryption;
pub mod event;
pub mod header;
pub mod json;
pub mod pod_edit;
pub mod private;
pub mod quarantine;
pub mod query;
pub mod record;
pub mod write;
