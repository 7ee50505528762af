//! Tells clients the addresses of all masters, so that one whose kubeconfig names a single master can fail over.
//!
//! The addresses are those of the Endpoints `default/kubernetes`, which few users may read. They are sent in a header
//! of `/api`, so that every authenticated user gets them and the body stays that of Kubernetes.

use std::net::SocketAddr;

use control::network::api_endpoints;
use control::object::record;
use http::HeaderValue;
use state::State;
use state::resource::ENDPOINTS;

/// The header of `/api` that lists the `IP:port` of each master's API, separated by commas.
pub const MASTERS_HEADER: &str = "x-hactl-masters";

/// Maximum size of an Endpoints object that is parsed. Only a user's edit, which is soon reverted, makes it larger.
const MAX_ENDPOINTS_BYTES: usize = 8 << 10;

/// Returns the value of [`MASTERS_HEADER`], or `None` if the addresses are not recorded yet.
pub(crate) fn header_value(state: &State, settings: &control::Settings) -> Option<HeaderValue> {
    let stored = state.get(&ENDPOINTS.key("default", "kubernetes"));
    let endpoints = record::parse(stored.filter(|stored| stored.body.len() <= MAX_ENDPOINTS_BYTES)?).ok()?;
    let mut addresses = Vec::new();
    for subset in endpoints["subsets"].as_array()? {
        let port = u16::try_from(subset["ports"][0]["port"].as_u64()?).ok()?;
        let lists = ["addresses", "notReadyAddresses"].into_iter().filter_map(|list| subset[list].as_array());
        for address in lists.flatten() {
            let ip = api_endpoints::master_address(settings.service_cidr, address["ip"].as_str()?.parse().ok()?);
            addresses.push(SocketAddr::new(ip, port).to_string());
        }
    }
    HeaderValue::from_str(&addresses.join(",")).ok()
}
