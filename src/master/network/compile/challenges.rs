//! Compiles the pending ACME challenges of the namespaces' ledgers into the items `challenge/HOST/TOKEN`.

use std::collections::{BTreeMap, BTreeSet};

use rpc::pb::{self, feed_item::Item};
use state::{Key, Record};

use super::FeedCompiler;
use crate::storage::acme::{self, Ledger};

/// The challenges in the feed. Namespaces that share a host can get the same one.
#[derive(Default)]
pub(super) struct Challenges {
    /// The keys of the items of each namespace.
    items: BTreeMap<String, Vec<String>>,
    /// The namespaces of each item.
    users: BTreeMap<String, BTreeSet<String>>,
}

impl FeedCompiler {
    /// Updates the challenges after a change of the Secret `key`, if that is a ledger.
    pub(super) fn compile_challenges(&mut self, key: &Key, current: Option<&Record>) {
        let Some(namespace) = acme::ledger_namespace(key) else { return };
        let mut challenges = BTreeMap::new();
        match current.map(|stored| acme::decode::<Ledger>(stored, self.encryptor.as_deref())) {
            Some(Ok(ledger)) => {
                for (host, response) in ledger.into_challenges() {
                    challenges.insert(format!("challenge/{host}/{}", acme::token(&response)), response);
                }
            }
            Some(Err(error)) => tracing::error!(%key, %error, "failed to read ACME challenges"),
            None => {}
        }

        let previous = self.challenges.items.remove(namespace).unwrap_or_default();
        for item in previous.into_iter().filter(|item| !challenges.contains_key(item)) {
            let users = self.challenges.users.entry(item.clone()).or_default();
            users.remove(namespace);
            if users.is_empty() {
                self.challenges.users.remove(&item);
                self.items.set(&item, None);
            }
        }

        for (item, key_authorization) in challenges {
            self.items.set(&item, Some(Item::Challenge(pb::Challenge { key_authorization })));
            self.challenges.users.entry(item.clone()).or_default().insert(namespace.into());
            self.challenges.items.entry(namespace.into()).or_default().push(item);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use control::object::record;
    use state::State;

    use super::*;

    #[test]
    fn a_challenge_is_served_while_a_ledger_has_it_and_tenants_cannot_forge_one() {
        let state = State::default();
        let mut cx = control::Services::default().context(&state, jiff::Timestamp::UNIX_EPOCH, 1, Arc::default());
        let order = acme::Order { challenges: [("a.test".into(), "token.print".into())].into(), ..Default::default() };
        let ledger = Ledger { orders: [("site".into(), order)].into(), ..Ledger::default() };
        let mut compiler = FeedCompiler::new(&state, Arc::default(), None);

        for (key, exists, is_served) in [
            (Key { namespace: "one".into(), ..acme::ledger_key("one") }, true, false),
            (acme::ledger_key("one"), true, true),
            (acme::ledger_key("two"), true, true),
            (acme::ledger_key("one"), false, true),
            (acme::ledger_key("two"), false, false),
        ] {
            let stored = record::from_put(acme::encode(&state, &key, &ledger, &mut cx).unwrap(), 1);
            compiler.compile_challenges(&key, exists.then_some(&stored));
            assert_eq!(compiler.items.by_key.contains_key("challenge/a.test/token"), is_served, "{key} {exists}");
        }
    }
}
