//! Automatic certificates for Ingresses and Gateways, from an ACME certificate authority (RFC 8555) with HTTP-01
//! challenges. `docs/reference/acme.md` describes the behaviour.
//!
//! ```text
//!   annotated objects, owned hosts ─▶ requests ─▶ controller ─▶ one issuer for each Secret ◀─▶ client ◀─▶ authority
//!                                                                 │ plan
//!                        nodes ◀─ network feed ◀─ ledger ◀─ store ┴─▶ the TLS Secret
//! ```
//!
//! `requests`, `plan` and `secret` decide, and do no I/O.
//!
//! **Invariant:** each step starts from the replicated state and the authority's view of the order, so a new leader
//! continues an order in the same way as the one that began it.

mod client;
mod controller;
mod issuer;
mod plan;
mod probe;
mod requests;
mod secret;
mod store;
#[cfg(test)]
mod tests;
mod transport;

pub use controller::Controller;
