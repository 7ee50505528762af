//! Checks paged lists. Their pages together must be the collection at the revision of the first page.
//!
//! The expected list is derived from watch events, because an unpaged list could share a bug with the pages.

use std::collections::BTreeMap;

use super::Findings;
use crate::run::history::{History, ObservedRevision, PagedList, WatchSegment};
use crate::run::workloads::PAGED_PREFIX;

/// Checks every list of the `pages` workload. Only those with several pages that a watch has covered are counted.
pub fn check_paged_lists(record: &History) -> Findings {
    let mut segments = Vec::new();
    for part in record.followers.values().flat_map(|watch| &watch.parts) {
        let changes = part.changes.iter().filter(|change| change.object.starts_with(PAGED_PREFIX));
        segments.push(WatchSegment { after: part.after, until: part.until, changes: changes.cloned().collect() });
    }
    segments.sort_by_key(|segment| segment.after);

    let mut result = Findings::default();
    for list in &record.paged_lists {
        let Some(first) = list.pages.first() else { continue };
        let revision = first.revision;
        let mut wrong = check_sequence(list, revision);
        if let Some(segment) = segments.iter().find(|segment| (segment.after..=segment.until).contains(&revision)) {
            result.checked += usize::from(list.pages.len() > 1);
            wrong.extend(compare(list, revision, segment));
        }
        let describe = |what| format!("the list of {} at revision {revision} {what}", list.client);
        result.violations.extend(wrong.into_iter().map(describe));
    }
    result
}

/// Checks that all pages have one revision, and that the names ascend, which excludes duplicates.
fn check_sequence(list: &PagedList, revision: ObservedRevision) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut previous = "";
    for page in &list.pages {
        if page.revision != revision {
            wrong.push(format!("has a page of {} at revision {}", page.on, page.revision));
        }
        for (name, _) in &page.items {
            if name.as_str() <= previous {
                wrong.push(format!("has {name} from {} after {previous}", page.on));
            }
            previous = name;
        }
    }
    wrong
}

/// Compares a list with the changes up to its revision, which the segment covers.
fn compare(list: &PagedList, revision: ObservedRevision, segment: &WatchSegment) -> Vec<String> {
    // The revision of each object that has changed, or `None` if it was deleted.
    let mut expected: BTreeMap<&str, Option<ObservedRevision>> = BTreeMap::new();
    for change in segment.changes.iter().filter(|change| change.revision <= revision) {
        let version = if change.value.is_some() { Some(change.revision) } else { None };
        expected.insert(&change.object, version);
    }

    let mut wrong = Vec::new();
    let mut listed = BTreeMap::new();
    for (name, version) in list.pages.iter().flat_map(|page| &page.items) {
        listed.insert(name.as_str(), *version);
        if *version > segment.after && !expected.contains_key(name.as_str()) {
            wrong.push(format!("has {name}@{version}, which was not written by then"));
        }
    }
    for (name, version) in expected {
        let found = listed.get(name).copied();
        if found != version {
            wrong.push(format!("has {name} at {found:?}, and watchers saw it at {version:?}"));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::{Page, RecordedWatchEvent, WatchHistory};

    /// The revision of a page, and the letter and revision of each of its objects.
    type TestPage<'a> = (u64, &'a [(char, u64)]);

    /// Returns the numbers of checked lists and violations. The watch covers the revisions 11 to 20.
    fn check(pages: &[TestPage<'_>]) -> [usize; 2] {
        let mut changes = Vec::new();
        for (revision, letter, value) in [
            (11, 'b', Some("1")),
            (12, 'c', Some("2")),
            (13, 'b', Some("3")),
            (14, 'd', None),
            (16, 'c', Some("4")),
            (17, 'e', Some("5")),
        ] {
            let object = format!("{PAGED_PREFIX}{letter}");
            changes.push(RecordedWatchEvent { revision, object, value: value.map(str::to_owned) });
        }
        let watch = WatchHistory { parts: vec![WatchSegment { after: 10, until: 20, changes }], moves: 0 };

        let mut list = PagedList { client: "c".into(), begun: 0, pages: Vec::new() };
        for (revision, items) in pages {
            let items = items.iter().map(|(letter, version)| (format!("{PAGED_PREFIX}{letter}"), *version));
            list.pages.push(Page { on: "m".into(), revision: *revision, items: items.collect() });
        }
        let record = History { followers: [("f".into(), watch)].into(), paged_lists: vec![list], ..History::default() };
        let result = check_paged_lists(&record);
        [result.checked, result.violations.len()]
    }

    #[test]
    fn the_collection_at_the_revision_of_the_first_page_passes() {
        assert_eq!(check(&[(15, &[('a', 5), ('b', 13)]), (15, &[('c', 12)])]), [1, 0]);
        assert_eq!(check(&[(15, &[('b', 13), ('c', 12)])]), [0, 0], "one page follows no token");
        assert_eq!(check(&[(25, &[('a', 21)]), (25, &[('b', 22)])]), [0, 0], "no watch has covered it");
    }

    #[test]
    fn known_bad_lists_fail() {
        let cases: [(&str, TestPage<'_>); 7] = [
            ("an object is missing", (15, &[])),
            ("an object is repeated", (15, &[('b', 13), ('c', 12)])),
            ("a later version", (15, &[('c', 16)])),
            ("an earlier version", (15, &[('c', 9)])),
            ("a deleted object", (15, &[('c', 12), ('d', 7)])),
            ("a later object", (15, &[('c', 12), ('e', 17)])),
            ("a page of another revision", (16, &[('c', 12)])),
        ];
        for (what, second) in cases {
            assert_eq!(check(&[(15, &[('b', 13)]), second]), [1, 1], "{what}");
        }
    }
}
