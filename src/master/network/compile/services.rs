//! Compiles Services and their EndpointSlices.

use std::collections::BTreeMap;

use control::controllers::network::gateway::gateway_of;
use control::network::address_family;
use control::object::record;
use objects::ip::IpFamily;
use prost::Message as _;
use rpc::pb::feed_item::Item;
use rpc::service_cost::{MAX_SERVICE_ENTRIES, ServiceCost};
use state::resource::SERVICES;
use state::{Key, Record, State};

use super::{FeedCompiler, byte_charge, item_key};
use crate::network::budget::{FeedCost, ITEM_OVERHEAD_BYTES};
use crate::network::items;

/// This many bytes of a Service's item cost as much as one nftables entry.
const BYTES_PER_ENTRY: usize = 32;

/// The part of a Service's feed cost that does not depend on its endpoints.
#[derive(Clone, Copy)]
pub(super) struct BaseCost {
    item: FeedCost,
    rules: ServiceCost,
    /// The number of nftables tables that have the rules: one for each family.
    tables: usize,
}

/// A Service and a family of its endpoints.
pub(super) type EndpointGroup = (Key, IpFamily);

fn slice_key(key: &Key, service: &Key) -> String {
    format!("slice/{}/{}/{}", key.namespace, service.name, key.name)
}

/// Updates a count, removing the entry when it is 0.
fn recount(counts: &mut BTreeMap<EndpointGroup, usize>, key: &EndpointGroup, change: impl FnOnce(usize) -> usize) {
    let new = change(counts.remove(key).unwrap_or(0));
    counts.extend((new > 0).then(|| (key.clone(), new)));
}

impl FeedCompiler {
    pub(super) fn compile_service(&mut self, state: &State, key: &Key, current: Option<&Record>) {
        self.services.remove(key);
        let is_gateway = gateway_of(state, key).is_some_and(|gateway| self.served.contains_key(gateway));
        let item = current.and_then(|current| {
            let item = items::service(&record::parse(current).ok()?, is_gateway);
            let rules = ServiceCost::estimate(&item);
            if rules.max_endpoints() == 0 {
                let message = format!(
                    "it is not served, because spec.ports with its addresses and source ranges need more than \
                     {MAX_SERVICE_ENTRIES} nftables entries"
                );
                self.warn(key, "NetworkLimitExceeded", message);
                return None;
            }
            let cost = (item.encoded_len() + ITEM_OVERHEAD_BYTES) / BYTES_PER_ENTRY;
            let tables = item.cluster_ips.len();
            self.services
                .insert(key.clone(), BaseCost { item: FeedCost { created: current.created, cost }, rules, tables });
            Some(Item::Service(item))
        });
        let is_admitted = self.charge_service(key);
        self.items.set(&item_key("service", key), item.filter(|_| is_admitted));
    }

    fn charge_service(&mut self, key: &Key) -> bool {
        let size = self.services.get(key).copied();
        // A dual-stack pod is an endpoint in both families.
        let counts = IpFamily::ALL.into_iter().filter_map(|family| self.endpoints.get(&(key.clone(), family)));
        let endpoints = counts.copied().max().unwrap_or(0);
        if let Some(limit) = size.map(|size| size.rules.max_endpoints()).filter(|limit| endpoints > *limit) {
            let message = format!(
                "only {limit} endpoints get traffic, because more would need over {MAX_SERVICE_ENTRIES} nftables \
                 entries for spec.ports"
            );
            self.warn(key, "NetworkLimitExceeded", message);
        }
        let total = |size: BaseCost| size.item.cost + size.tables * size.rules.entries(endpoints);
        self.admit(key, size.map(|size| FeedCost { cost: total(size), ..size.item }))
    }

    pub(super) fn compile_slice(&mut self, key: &Key, current: Option<&Record>) {
        let new = current.and_then(|current| {
            let name = current.header.labels.get("kubernetes.io/service-name")?;
            let item = items::slice(&record::parse(current).ok()?, &self.settings);
            Some((SERVICES.key(&key.namespace, name), item))
        });
        let charge = current.zip(new.as_ref()).map(|(current, (_, item))| byte_charge(current, item.encoded_len()));
        let is_admitted = self.admit(key, charge);
        // It may belong to another Service now.
        let old = self.slices.remove(key);
        if let Some((group, count)) = &old {
            let service = &group.0;
            recount(&mut self.endpoints, group, |total| total - count);
            if new.as_ref().is_none_or(|(owner, _)| owner != service) {
                self.items.set(&slice_key(key, service), None);
            }
        }
        if let Some((service, item)) = new {
            let family = item.endpoints.first().and_then(|endpoint| address_family(&endpoint.address));
            let group = (service.clone(), family.unwrap_or(IpFamily::V4));
            recount(&mut self.endpoints, &group, |total| total + item.endpoints.len());
            self.slices.insert(key.clone(), (group, item.endpoints.len()));
            self.items.set(&slice_key(key, &service), is_admitted.then_some(Item::Slice(item)));
            self.charge_service(&service);
        }
        if let Some(((service, _), _)) = &old {
            self.charge_service(service);
        }
    }
}
