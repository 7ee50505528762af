//! Reads and writes stored objects: conversion to and from records, JSON access, write commands, Events, and encryption
//! at rest.

pub mod emit;
pub mod encryption;
pub mod json;
pub mod record;
