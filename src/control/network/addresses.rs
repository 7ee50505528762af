//! Lists the addresses that Services have from `load-balancer-pool` and `external-ips`. A Service keeps an address
//! that its setting no longer contains, and the status has a notice of it.

use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use objects::typed::items;
use problem::{Code, Problem};
use state::resource::SERVICES;
use state::{Key, Record, State};

use super::load_balancer;
use crate::ClusterNetworkSettings;
use crate::object::header::ServiceHeader;
use crate::object::record;

/// Maximum number of addresses that one notice names.
const MAX_EXAMPLES: usize = 3;

/// The setting that has allowed an address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Pool,
    ExternalIps,
}

/// One address of a Service.
pub struct UsedAddress<'a> {
    service: &'a Key,
    pub(crate) address: IpAddr,
    pub(crate) source: Source,
}

impl UsedAddress<'_> {
    /// Returns whether a Service could get the address under these settings.
    pub(crate) fn is_allowed(&self, settings: &ClusterNetworkSettings) -> bool {
        match self.source {
            Source::Pool => settings.load_balancer_pool.overlaps(self.address.into()),
            Source::ExternalIps => settings.external_ips.overlaps(self.address.into()),
        }
    }
}

impl fmt::Display for UsedAddress<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of Service {}/{}", self.address, self.service.namespace, self.service.name)
    }
}

/// Returns whether a stored Service may have `spec.externalIPs`, without parsing it.
pub(crate) fn may_have_external_ips(service: &Record) -> bool {
    std::str::from_utf8(&service.body).is_ok_and(|body| body.contains("\"externalIPs\":"))
}

/// Iterates over the addresses of all Services. An unreadable Service has none, because the nodes do not serve it.
pub fn in_use(state: &State) -> impl Iterator<Item = UsedAddress<'_>> {
    state.list(SERVICES, None).flat_map(|(key, stored)| of_service(key, stored))
}

fn of_service<'a>(key: &'a Key, stored: &Record) -> Vec<UsedAddress<'a>> {
    if !ServiceHeader::new(stored).is_load_balancer() && !may_have_external_ips(stored) {
        return Vec::new();
    }
    let Some(service) = record::decode_or_skip::<Service>(stored) else { return Vec::new() };

    let mut all = Vec::new();
    for address in load_balancer::assigned_addresses(&service) {
        all.push(UsedAddress { service: key, address, source: Source::Pool });
    }
    let external = service.spec.iter().flat_map(|spec| items(&spec.external_ips));
    for address in external.filter_map(|text| text.parse::<IpAddr>().ok()) {
        all.push(UsedAddress { service: key, address, source: Source::ExternalIps });
    }
    all
}

/// Returns one notice for each setting that lacks some of the `used` addresses.
pub fn notices<'a>(used: impl Iterator<Item = UsedAddress<'a>>, settings: &ClusterNetworkSettings) -> Vec<Problem> {
    let retained = Vec::from_iter(used.filter(|used| !used.is_allowed(settings)));
    let mut notices = Vec::new();
    for (source, setting, remedy) in [
        (Source::Pool, "load-balancer-pool", "To release one, set spec.loadBalancerIP to an address of the pool"),
        (Source::ExternalIps, "external-ips", "To release one, remove it from spec.externalIPs"),
    ] {
        let mut matching = retained.iter().filter(|used| used.source == source);
        let examples = Vec::from_iter(matching.by_ref().take(MAX_EXAMPLES).map(ToString::to_string)).join(", ");
        let more = match matching.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        if !examples.is_empty() {
            let message = format!("addresses outside {setting} stay in use ({examples}{more})");
            notices.push(Problem::new(Code::AddressRetained, message, remedy));
        }
    }
    notices
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{ControllerTestHarness, named};

    #[test]
    fn an_address_that_its_setting_no_longer_allows_is_a_notice() {
        let mut world = ControllerTestHarness::new();
        world.settings.network.external_ips = "192.0.2.0/24".parse().expect("a range");
        world.create(SERVICES, named("web", json!({"externalIPs": ["192.0.2.3"], "ports": [{"port": 80}]})));
        assert_eq!(notices(in_use(&world.state), &world.settings.network), []);

        world.settings.network.external_ips = "198.51.100.0/24".parse().expect("a range");
        let notice = notices(in_use(&world.state), &world.settings.network).remove(0);
        assert_eq!(notice.code, Code::AddressRetained);
        assert!(notice.message.contains("192.0.2.3 of Service default/web"), "{notice:?}");
        assert!(notice.remedy.contains("spec.externalIPs"), "{notice:?}");
    }
}
