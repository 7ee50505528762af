//! Namespace quotas: limits on the total usage of a resource by all objects of a namespace.
//!
//! An object declares its usage and scope tags in header fields. A quota object declares its limits and its scope:
//!
//! | Field | Value | Meaning |
//! |---|---|---|
//! | `uses/<resource>` | a number | the amount of the resource that the object uses |
//! | `class` | comma-separated tags | the tags that quota scopes match |
//! | `bound/<name>` | `<resource> <number>` | the limit on total usage; `name` is the user-facing name of the limit |
//! | `bound-scope` | space-separated requirements | all must hold: `a\|b` needs one of the tags, `!a\|b` none of them |
//!
//! Every object also uses one `count/<resource>.<group>`. Usage is summed incrementally, so a check costs nothing
//! without a quota, and otherwise one step per distinct tag combination.
//!
//! An object with the [`EXEMPT_TAG`] is left out of the totals. Removing the tag is never rejected, so it can leave the
//! usage above a limit.
//!
//! **Invariant:** a change that increases an object's usage leaves the total at or below every limit on it. A limit may
//! be set below the current usage.

use std::cmp::Ordering;
use std::sync::Arc;

use equivalent::{Comparable, Equivalent};
use imbl::OrdMap;

use crate::key::SharedKey;
use crate::{Key, RecordHeader};

/// Prefix of the header fields that hold an object's quota usage. The resource name follows it.
pub const USAGE_PREFIX: &str = "uses/";
/// Header field that holds an object's comma-separated quota scope tags.
pub const SCOPE_TAGS_FIELD: &str = "class";
/// Prefix of the header fields that hold a quota object's limits. The limit's name follows it.
pub const LIMIT_PREFIX: &str = "bound/";
/// Header field that holds a quota object's scope requirements.
pub const SCOPE_FIELD: &str = "bound-scope";
/// The scope tag of an object whose usage is available to other objects. No quota scope names it.
pub const EXEMPT_TAG: &str = "Exempt";

/// A namespace quota's limit on the total usage of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaLimit {
    /// Name of the limit as written in the ResourceQuota, such as `cpu`.
    pub name: String,
    /// Canonical name of the limited resource, such as `requests.cpu`.
    pub resource: String,
    /// Maximum total usage of the resource in the namespace.
    pub limit: u64,
}

/// The limits that one quota object sets, and the scope of objects that count towards them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaLimits {
    /// The quota's limits, sorted by name.
    pub limits: Vec<QuotaLimit>,
    scope: Vec<ScopeMatcher>,
}

/// A quota scope requirement: an object must have one of the tags or, if negated, none of them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ScopeMatcher {
    negated: bool,
    tags: Vec<String>,
}

impl QuotaLimits {
    /// Parses the quota limits in a record header, skipping malformed ones. Returns `None` if there are none.
    pub fn from_header(header: &RecordHeader) -> Option<Self> {
        let all: Vec<QuotaLimit> = header
            .fields
            .iter()
            .filter_map(|(field, value)| {
                let name = field.strip_prefix(LIMIT_PREFIX)?.to_owned();
                let (resource, limit) = value.split_once(' ')?;
                Some(QuotaLimit { name, resource: resource.to_owned(), limit: limit.parse().ok()? })
            })
            .collect();
        let scope = header.fields.get(SCOPE_FIELD).unwrap_or("").split_whitespace().map(ScopeMatcher::parse).collect();
        (!all.is_empty()).then_some(Self { limits: all, scope })
    }

    /// Returns whether an object with these comma-separated scope tags counts towards the quota.
    pub fn matches_scope(&self, class: &str) -> bool {
        self.scope.iter().all(|condition| condition.matches(class))
    }
}

impl ScopeMatcher {
    fn parse(text: &str) -> Self {
        let words = text.strip_prefix('!');
        Self { negated: words.is_some(), tags: words.unwrap_or(text).split('|').map(str::to_owned).collect() }
    }

    fn matches(&self, class: &str) -> bool {
        class.split(',').any(|word| self.tags.iter().any(|wanted| wanted == word)) != self.negated
    }
}

/// The limits of one quota object that a change would exceed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct QuotaExceeded {
    /// Name of the ResourceQuota whose limits would be exceeded.
    #[prost(string, tag = "1")]
    pub quota_name: String,
    /// Details of each limit that would be exceeded.
    #[prost(message, repeated, tag = "2")]
    pub limits: Vec<ExceededQuotaLimit>,
}

/// One quota limit that a change would exceed, with the requested and used amounts.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ExceededQuotaLimit {
    /// Name of the limit as written in the ResourceQuota, such as `cpu`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Additional amount of the resource that the change requests.
    #[prost(uint64, tag = "2")]
    pub requested: u64,
    /// Amount of the resource in use before the change.
    #[prost(uint64, tag = "3")]
    pub used: u64,
    /// Maximum total usage that the quota allows.
    #[prost(uint64, tag = "4")]
    pub limit: u64,
}

/// Key under which quota usage is summed: a namespace, a resource and a combination of scope tags.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct UsageKey {
    namespace: Arc<str>,
    resource: Arc<str>,
    scope_tags: Arc<str>,
}

/// A borrowed `UsageKey`, for lookups without allocation.
struct UsageKeyRef<'a>(&'a str, &'a str, &'a str);

impl Equivalent<UsageKey> for UsageKeyRef<'_> {
    fn equivalent(&self, slot: &UsageKey) -> bool {
        self.compare(slot).is_eq()
    }
}

impl Comparable<UsageKey> for UsageKeyRef<'_> {
    fn compare(&self, slot: &UsageKey) -> Ordering {
        (self.0, self.1, self.2).cmp(&(&slot.namespace, &slot.resource, &slot.scope_tags))
    }
}

/// The limits and the usage of all namespaces. Derived from the objects and never stored.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NamespaceQuotas {
    /// The quota objects of each namespace with their limits, in key order.
    limits: OrdMap<Arc<str>, Arc<Vec<(SharedKey, QuotaLimits)>>>,
    /// Total usage per namespace, resource and scope tags. Entries with zero usage are removed.
    usage: OrdMap<UsageKey, u128>,
}

/// Iterates over the quota usage in a record header, which does not include the object count.
pub fn usage(header: &RecordHeader) -> impl Iterator<Item = (&str, u64)> + Clone {
    header.fields.iter().filter_map(|(field, amount)| Some((field.strip_prefix(USAGE_PREFIX)?, amount.parse().ok()?)))
}

/// Returns the quota resource that counts objects of this key's resource, such as `count/deployments.apps`.
pub fn count_resource(key: &Key) -> String {
    match key.group.as_str() {
        "" => format!("count/{}", key.resource),
        group => format!("count/{}.{group}", key.resource),
    }
}

/// Returns the comma-separated quota scope tags in a record header.
pub fn scope_tags(header: &RecordHeader) -> &str {
    header.fields.get(SCOPE_TAGS_FIELD).unwrap_or("")
}

/// Returns whether these comma-separated scope tags include the [`EXEMPT_TAG`].
pub fn is_exempt(scope_tags: &str) -> bool {
    scope_tags.split(',').any(|tag| tag == EXEMPT_TAG)
}

impl NamespaceQuotas {
    /// Iterates over the quota objects of a namespace and their limits, in key order.
    pub fn list<'a>(&'a self, namespace: &str) -> impl Iterator<Item = (&'a Key, &'a QuotaLimits)> + use<'a> {
        self.limits.get(namespace).into_iter().flat_map(|all| all.iter()).map(|(key, limits)| (&**key, limits))
    }

    /// Returns the total usage of a resource by the namespace's objects that are in the quota's scope.
    pub fn used(&self, namespace: &str, limits: &QuotaLimits, resource: &str, includes_exempt: bool) -> u64 {
        let is_counted = |tags: &str| limits.matches_scope(tags) && (includes_exempt || !is_exempt(tags));

        let from = self.usage.range(UsageKeyRef(namespace, resource, "")..);
        let of_resource = from.take_while(|(slot, _)| *slot.namespace == *namespace && *slot.resource == *resource);
        let sum: u128 = of_resource.filter(|(slot, _)| is_counted(&slot.scope_tags)).map(|(_, total)| *total).sum();
        u64::try_from(sum).unwrap_or(u64::MAX)
    }

    /// Returns the first quota whose limits the change from `old` to `new` would exceed, if any.
    pub fn exceeded_by(
        &self,
        key: &Key,
        old: Option<&RecordHeader>,
        new: &RecordHeader,
        includes_exempt: bool,
    ) -> Option<QuotaExceeded> {
        let quotas = self.limits.get(key.namespace.as_str())?;
        let counted = count_resource(key);
        let usage_of = |header: &RecordHeader, resource: &str| {
            let used = usage(header).find(|(used, _)| *used == resource).map_or(0, |(_, amount)| amount);
            u128::from(used) + u128::from(resource == counted)
        };
        quotas.iter().find_map(|(by, limits)| {
            let usage_of = |header: Option<&RecordHeader>, resource: &str| {
                header
                    .filter(|header| limits.matches_scope(scope_tags(header)))
                    .map_or(0, |header| usage_of(header, resource))
            };
            let mut parts = Vec::new();
            for QuotaLimit { name, resource, limit } in &limits.limits {
                let requested = usage_of(Some(new), resource).saturating_sub(usage_of(old, resource));
                if requested == 0 {
                    continue;
                }
                // An exempt object could otherwise grow into the same free quota again and again.
                let total = self.used(&key.namespace, limits, resource, includes_exempt || is_exempt(scope_tags(new)));
                if u128::from(total) + requested > u128::from(*limit) {
                    let requested = u64::try_from(requested).unwrap_or(u64::MAX);
                    parts.push(ExceededQuotaLimit { name: name.clone(), requested, used: total, limit: *limit });
                }
            }
            (!parts.is_empty()).then(|| QuotaExceeded { quota_name: by.name.clone(), limits: parts })
        })
    }

    /// Updates usage totals and quota limits when one version of a namespaced object replaces another.
    pub fn update(&mut self, key: &SharedKey, old: Option<&RecordHeader>, new: Option<&RecordHeader>) {
        let unchanged =
            |old: &RecordHeader, new: &RecordHeader| scope_tags(old) == scope_tags(new) && usage(old).eq(usage(new));
        if !old.zip(new).is_some_and(|(old, new)| unchanged(old, new)) {
            if let Some(header) = old {
                self.adjust_object_usage(key, header, |total, n| total - n);
            }
            if let Some(header) = new {
                self.adjust_object_usage(key, header, |total, n| total + n);
            }
        }
        let old = old.and_then(QuotaLimits::from_header);
        let new = new.and_then(QuotaLimits::from_header);
        if old != new {
            self.set_limits(key, new);
        }
    }

    fn adjust_object_usage(&mut self, key: &Key, header: &RecordHeader, change: fn(u128, u128) -> u128) {
        self.adjust_usage(key, scope_tags(header), &count_resource(key), |total| change(total, 1));
        for (resource, n) in usage(header) {
            self.adjust_usage(key, scope_tags(header), resource, |total| change(total, n.into()));
        }
    }

    fn adjust_usage(&mut self, key: &Key, class: &str, resource: &str, change: impl FnOnce(u128) -> u128) {
        let lookup = UsageKeyRef(&key.namespace, resource, class);
        match self.usage.get_mut(&lookup) {
            Some(total) => {
                *total = change(*total);
                if *total == 0 {
                    self.usage.remove(&lookup);
                }
            }
            None => {
                let total = change(0);
                if total != 0 {
                    let slot = UsageKey {
                        namespace: key.namespace.as_str().into(),
                        resource: resource.into(),
                        scope_tags: class.into(),
                    };
                    self.usage.insert(slot, total);
                }
            }
        }
    }

    fn set_limits(&mut self, key: &SharedKey, limits: Option<QuotaLimits>) {
        let namespace = key.namespace.as_str();
        let mut all: Vec<_> = self.limits.get(namespace).map_or_else(Vec::new, |all| all.to_vec());
        all.retain(|(other, _)| other != key);
        all.extend(limits.map(|limits| (key.clone(), limits)));
        all.sort_by(|(one, _), (other, _)| one.cmp(other));
        match all.is_empty() {
            true => drop(self.limits.remove(namespace)),
            false => drop(self.limits.insert(namespace.into(), Arc::new(all))),
        }
    }
}
