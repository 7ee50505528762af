//! Reads one page of a list from a state.
//!
//! **Invariant:** a page seeks to its continue key and stops at the first match beyond its limit, so all pages of a
//! list together take linear time. The server keeps nothing between pages, and any master can serve the next one.

use std::sync::Arc;

use control::object::resource_of;
use objects::Kind;
use state::resource::PODS;
use state::{CompactedError, Key, Record, Revision, State};

use crate::request::query::{ContinueToken, ListOptions, ListSelectors};
use crate::response::render::ListResponseMeta;

/// The cost of visiting one object, as bytes of input for the worker pool.
const VISIT_COST_BYTES: usize = 8;

/// One page of a list response.
pub struct ListPage {
    /// The revision, continue token and remaining item count of the page.
    pub meta: ListResponseMeta,
    /// The matching records, in key order.
    pub records: Vec<Arc<Record>>,
}

/// A lookup in the current state that finds every object that a list's selectors can match.
pub enum ListIndex<'a> {
    /// The object with this name.
    Name(&'a str),
    /// The pods that are bound to this node.
    Node(&'a str),
    /// The objects that have all these labels.
    Labels(Vec<(&'a str, &'a str)>),
}

impl<'a> ListIndex<'a> {
    /// Returns the narrowest index for a list in `namespace` (empty for all namespaces), or `None` if it must scan.
    pub fn select(kind: &Kind, namespace: &str, selectors: &'a ListSelectors) -> Option<Self> {
        let spans_namespaces = kind.namespaced && namespace.is_empty();
        if !spans_namespaces && let Some(name) = selectors.fields.exact_match("metadata.name") {
            return Some(Self::Name(name));
        }
        if resource_of(kind) == PODS
            && let Some(node) = selectors.fields.exact_match("spec.nodeName")
            && !node.is_empty()
        {
            return Some(Self::Node(node));
        }

        let labels = selectors.labels.required_labels();
        if spans_namespaces || labels.is_empty() { None } else { Some(Self::Labels(labels)) }
    }
}

/// The read of one page.
pub struct Pager<'a> {
    state: &'a State,
    kind: &'a Kind,
    /// The namespace to list, or `None` for all namespaces.
    namespace: Option<&'a str>,
    options: &'a ListOptions,
    revision: Revision,
    index: Option<ListIndex<'a>>,
}

impl<'a> Pager<'a> {
    /// Prepares to read a page of a kind's objects in `namespace` (empty for all namespaces), as of `revision`.
    pub fn new(
        state: &'a State,
        kind: &'a Kind,
        namespace: &'a str,
        options: &'a ListOptions,
        revision: Revision,
    ) -> Self {
        let is_current = revision == state.revision();
        let index = if is_current { ListIndex::select(kind, namespace, &options.selectors) } else { None };
        let namespace = Some(namespace).filter(|namespace| !namespace.is_empty());
        Self { state, kind, namespace, options, revision, index }
    }

    /// Estimates the cost of [`Self::read`], as bytes of input for the worker pool.
    pub fn cost(&self) -> usize {
        if matches!(self.index, Some(ListIndex::Name(_) | ListIndex::Node(_))) {
            return 0;
        }

        // Matching selectors and counting the remaining objects can each visit the whole collection.
        let may_scan = !self.options.selectors.is_empty() || self.known_remaining().is_none();
        let visits = if may_scan { self.collection_size() } else { self.collection_size().min(self.limit()) };
        // A read at a past revision can also visit every later change.
        let changes = self.state.revision().saturating_sub(self.revision) as usize;
        (visits + changes) * VISIT_COST_BYTES
    }

    /// Reads the page. As in Kubernetes, it has a `remainingItemCount` only if it has no selectors and is not the last.
    ///
    /// # Errors
    /// Fails if the revision has been compacted, or if a version that the page needs has been evicted.
    pub fn read(&self) -> Result<ListPage, CompactedError> {
        let state = self.state;
        let resource = resource_of(self.kind);
        let namespace = self.namespace.unwrap_or("");
        let token = self.options.continue_token.as_ref();
        let after = token.map(|token| resource.key(&token.namespace, &token.name));
        let after = after.as_ref();

        Ok(match &self.index {
            None => self.collect_versions(state.list_at(resource, self.namespace, after, self.revision)?)?,
            Some(ListIndex::Name(name)) => self.collect_keys(std::iter::once(&resource.key(namespace, *name)), after),
            Some(ListIndex::Node(node)) => self.collect_keys(state.on_node(node), after),
            Some(ListIndex::Labels(labels)) => {
                self.collect(state.list_by_labels_after(resource, namespace, labels, after))
            }
        })
    }

    /// Builds the page from the versions after the continue key. Fails if it reaches one that has been evicted.
    fn collect_versions<'k>(
        &self,
        versions: impl Iterator<Item = Result<(&'k Key, &'k Arc<Record>), CompactedError>>,
    ) -> Result<ListPage, CompactedError> {
        let mut evicted = None;
        let page = self.collect(versions.map_while(|version| match version {
            Ok(object) => Some(object),
            Err(error) => {
                evicted = Some(error);
                None
            }
        }));
        evicted.map_or(Ok(page), Err)
    }

    /// Builds the page from a few sorted keys, which may lie outside the list.
    fn collect_keys<'k>(&'k self, keys: impl Iterator<Item = &'k Key>, after: Option<&Key>) -> ListPage {
        let keys = keys
            .filter(|key| key.group == self.kind.group && key.resource == self.kind.plural)
            .filter(|key| self.namespace.is_none_or(|namespace| key.namespace == namespace))
            .filter(|key| after.is_none_or(|after| *key > after));
        self.collect(keys.filter_map(|key| Some((key, self.state.get(key)?))))
    }

    /// Builds the page from the objects after the continue key.
    fn collect<'k>(&self, objects: impl Iterator<Item = (&'k Key, &'k Arc<Record>)>) -> ListPage {
        let mut matches = objects.filter(|(_, record)| self.options.selectors.matches(record)).fuse().peekable();
        let mut records = Vec::new();
        let mut last = None;
        for (key, record) in matches.by_ref().take(self.limit()) {
            records.push(record.clone());
            last = Some(key);
        }

        let mut meta = ListResponseMeta { revision: self.revision, ..ListResponseMeta::default() };
        if let Some(last) = last
            && matches.peek().is_some()
        {
            if self.options.selectors.is_empty() {
                meta.remaining = Some(self.known_remaining().unwrap_or_else(|| matches.count()));
            }
            let token = ContinueToken {
                revision: self.revision,
                namespace: last.namespace.clone(),
                name: last.name.clone(),
                remaining: meta.remaining.and_then(|count| u32::try_from(count).ok()),
            };
            meta.continue_token = Some(token.encode());
        }
        ListPage { meta, records }
    }

    /// Returns the number of objects that follow the page if it is not the last, or `None` if they must be counted.
    /// That happens at most once for a list, because the next token carries the result.
    fn known_remaining(&self) -> Option<usize> {
        let before_page = match &self.options.continue_token {
            Some(token) => token.remaining? as usize,
            None if self.revision == self.state.revision() => self.collection_size(),
            None => return None,
        };
        Some(before_page.saturating_sub(self.limit()).max(1))
    }

    fn collection_size(&self) -> usize {
        self.state.collection_size(resource_of(self.kind), self.namespace)
    }

    fn limit(&self) -> usize {
        if self.options.limit == 0 { usize::MAX } else { self.options.limit }
    }
}

#[cfg(test)]
mod tests {
    use control::object::header::ObjectHeader;
    use control::object::record;
    use objects::ServedKindSet;
    use serde_json::{Value, json};
    use state::{Command, RaftEntryId, StoreTransactionOp, visits};

    use super::*;
    use crate::request::query::QueryParams;

    /// The number of pods in each of the namespaces `a` and `b`.
    const POD_COUNT: usize = 200;

    fn kind(resource: &str) -> &'static Kind {
        ServedKindSet::builtin().by_resource("", resource).expect(resource)
    }

    fn apply(state: &mut State, op: StoreTransactionOp) {
        let applied = state.apply(RaftEntryId::default(), &Command { ops: vec![op], ..Command::default() });
        assert_eq!(applied.outcome.rejection, None);
    }

    fn put(state: &mut State, resource: &str, object: &Value) {
        apply(state, StoreTransactionOp::put(record::put(kind(resource), object).expect("an object")));
    }

    fn put_pod(state: &mut State, namespace: &str, number: usize, app: &str) {
        let metadata = json!({"namespace": namespace, "name": format!("p{number:03}"), "labels": {"app": app}});
        put(state, "pods", &json!({"metadata": metadata, "spec": {"nodeName": format!("n{}", number % 50)}}));
    }

    fn cluster() -> State {
        let mut state = State::default();
        for namespace in ["a", "b"] {
            put(&mut state, "namespaces", &json!({"metadata": {"name": namespace}}));
            for number in 0..POD_COUNT {
                put_pod(&mut state, namespace, number, ["web", "db"][number % 2]);
            }
        }
        state
    }

    /// Updates, deletes or replaces every pod.
    fn change_every_pod(state: &mut State) {
        for namespace in ["a", "b"] {
            for number in 0..POD_COUNT {
                if number % 3 != 0 {
                    apply(state, StoreTransactionOp::delete(PODS.key(namespace, format!("p{number:03}"))));
                }
                if number % 3 != 1 {
                    put_pod(state, namespace, number, "changed");
                }
            }
        }
    }

    fn options(query: &str) -> ListOptions {
        let query = QueryParams::parse(&format!("/?{query}").parse().expect("a URI")).expect("a query");
        ListOptions::from_query(kind("pods"), None, &query, false).expect("valid options")
    }

    /// Returns a page and the number of records and index entries that were read for it.
    fn read(state: &State, namespace: &str, query: &str, revision: Revision) -> (ListPage, u64) {
        let options = options(query);
        let before = visits::count();
        let page = Pager::new(state, kind("pods"), namespace, &options, revision).read().expect("not compacted");
        (page, visits::count() - before)
    }

    #[test]
    fn a_page_costs_its_own_size_even_if_the_collection_changes() {
        let first = cluster();
        let mut changed = first.clone();
        change_every_pod(&mut changed);

        for selector in ["", "labelSelector=app%3Dweb", "labelSelector=app!%3Dweb", "fieldSelector=spec.nodeName!%3Dn1"]
        {
            for (namespace, later) in [("", &first), ("", &changed), ("a", &first), ("a", &changed), ("b", &changed)] {
                let selectors = options(selector).selectors;
                let all = first.list(PODS, Some(namespace).filter(|namespace| !namespace.is_empty()));
                let expected: Vec<_> =
                    all.map(|(_, record)| record.clone()).filter(|record| selectors.matches(record)).collect();

                let mut listed = Vec::new();
                let mut next = Some(String::new());
                while let Some(token) = next {
                    let state = if token.is_empty() { &first } else { later };
                    let query = format!("{selector}&limit=10&continue={token}");
                    let (page, visits) = read(state, namespace, &query, first.revision());
                    assert!(visits <= 50, "{visits} visits for {query} in {namespace:?}");
                    assert_eq!(page.records.len(), 10.min(expected.len() - listed.len()));
                    listed.extend(page.records);

                    let remaining = expected.len() - listed.len();
                    assert_eq!(page.meta.remaining, (selector.is_empty() && remaining > 0).then_some(remaining));
                    assert_eq!(page.meta.continue_token.is_some(), remaining > 0);
                    next = page.meta.continue_token;
                }
                assert!(listed == expected, "{selector} in {namespace:?}");
            }
        }
    }

    #[test]
    fn a_first_page_at_a_past_revision_counts_the_objects_of_that_revision() {
        let mut state = cluster();
        let revision = state.revision();
        change_every_pod(&mut state);
        assert_eq!(read(&state, "", "limit=1", revision).0.meta.remaining, Some(2 * POD_COUNT - 1));
    }

    #[test]
    fn names_and_nodes_are_looked_up() {
        let state = cluster();
        let token = ContinueToken { revision: 0, namespace: "b".into(), name: "p057".into(), remaining: None };
        for (namespace, selector, expected) in [
            ("b", "metadata.name%3Dp150", 1),
            ("b", "metadata.name%3Dp150&labelSelector=app%3Ddb", 0),
            ("b", "metadata.name%3Dabsent", 0),
            ("b", "spec.nodeName%3Dn7", 4),
            ("", "spec.nodeName%3Dn7", 8),
            ("", &format!("spec.nodeName%3Dn7&continue={}", token.encode()), 2),
        ] {
            let (page, visits) = read(&state, namespace, &format!("fieldSelector={selector}"), state.revision());
            assert_eq!(page.records.len(), expected, "{selector}");
            assert!(visits <= 30, "{visits} visits for {selector}");
        }
    }

    #[test]
    fn the_count_in_a_token_affects_only_the_reported_count() {
        let state = cluster();
        for (remaining, reported) in [(None, POD_COUNT - 3), (Some(0), 1), (Some(u32::MAX), u32::MAX as usize - 2)] {
            let token = ContinueToken { revision: 0, namespace: "a".into(), name: "p000".into(), remaining };
            let (page, _) = read(&state, "a", &format!("limit=2&continue={}", token.encode()), state.revision());
            let names: Vec<_> = page.records.iter().map(|record| ObjectHeader::new(record).name()).collect();
            assert_eq!(names, ["p001", "p002"]);
            assert_eq!(page.meta.remaining, Some(reported));
            assert!(page.meta.continue_token.is_some());
        }
    }

    #[test]
    fn a_token_does_not_reach_into_another_namespace() {
        let mut state = cluster();
        let revision = state.revision();
        change_every_pod(&mut state);
        for (namespace, forged, expected) in [("b", "a", POD_COUNT), ("a", "b", 0)] {
            let token = ContinueToken { revision, namespace: forged.into(), name: "p000".into(), remaining: None };
            let (page, _) = read(&state, namespace, &format!("continue={}", token.encode()), revision);
            assert_eq!(page.records.len(), expected);
            assert!(page.records.iter().all(|record| ObjectHeader::new(record).namespace() == namespace));
        }
    }

    #[test]
    fn a_scan_is_charged_for_the_whole_collection() {
        let state = cluster();
        for (query, visits) in [("limit=5", 5), ("limit=5&labelSelector=rare", 2 * POD_COUNT), ("", 2 * POD_COUNT)] {
            let cost = Pager::new(&state, kind("pods"), "", &options(query), state.revision()).cost();
            assert_eq!(cost, visits * VISIT_COST_BYTES, "{query}");
        }
    }

    #[test]
    fn a_label_index_and_later_changes_are_charged() {
        let state = cluster();
        let cost = |namespace: &str, query: &str, revision| {
            Pager::new(&state, kind("pods"), namespace, &options(query), revision).cost() / VISIT_COST_BYTES
        };
        assert_eq!(cost("a", "limit=1&labelSelector=app%3Dweb", state.revision()), POD_COUNT);
        assert_eq!(cost("empty", "limit=1", state.revision() - 7), 7);
    }
}
