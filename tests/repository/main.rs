//! Checks of the repository's own files: the structure and style of the code, and the links of the documents.

#![allow(clippy::disallowed_methods, reason = "tests need no supervision or durability")]

mod documentation;
mod features;
mod generated;
mod imports;
mod modules;
mod problems;
mod problems_page;
mod setup;
mod source;
mod threat_model;
