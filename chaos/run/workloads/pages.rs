//! The `pages` workload: lists that follow continue tokens. Each page comes from another master, and the listed objects
//! change between two pages.

use http::Method;
use serde_json::Value;

use super::{LABEL, config_map, create, replace};
use crate::run::clients::{ApiRequestError, WorkloadClient, revision};
use crate::run::history::{ClientRequest, Expiry, Page, PagedList};

/// The beginning of the name of each object that the workload lists.
pub const PAGED_PREFIX: &str = "paged-";
const OBJECTS: u64 = 24;
/// Range of the `limit` of a page.
const PAGE_SIZE: (u64, u64) = (1, 6);
/// One in this many lists is slow, so that its tokens outlive faults and compactions.
const SLOW_EVERY: u64 = 8;

/// Reads one paged list after another until stopped.
pub async fn run(client: &mut WorkloadClient) {
    while !client.is_stopped() {
        if let Some(list) = read_list(client).await {
            client.history.record().paged_lists.push(list);
        }
    }
}

/// Returns all pages of one list, or `None` if its token expires or the workload stops first.
async fn read_list(client: &mut WorkloadClient) -> Option<PagedList> {
    let mut list = PagedList { client: client.name.clone(), begun: 0, pages: Vec::new() };
    let mut token = String::new();
    let pause_ms = if client.random.between(0, SLOW_EVERY) == 0 { 2_000 } else { 100 };
    while !client.is_stopped() {
        change_one(client).await;
        client.pause(10, pause_ms).await;
        client.switch_master();
        if list.pages.is_empty() {
            list.begun = client.history.now();
        }

        let limit = client.random.between(PAGE_SIZE.0, PAGE_SIZE.1);
        let collection = client.path("configmaps", "");
        let path = format!("{collection}?labelSelector={LABEL}%3D{}&limit={limit}&continue={token}", client.workload);
        let on = client.master_client().master.clone();
        match client.master_client().get(&path).await {
            Ok(response) => {
                list.pages.push(parse_page(on, &response));
                token = response["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
                if token.is_empty() {
                    return Some(list);
                }
            }
            Err(ApiRequestError::Rejected(410, _)) => {
                let revision = list.pages.first().map_or(0, |page| page.revision);
                let expiry = Expiry { client: list.client, on, revision, since: list.begun, at: client.history.now() };
                client.history.record().expiries.push(expiry);
                return None;
            }
            Err(_) => {}
        }
    }
    None
}

fn parse_page(on: String, response: &Value) -> Page {
    let mut items = Vec::new();
    for item in control::object::json::items(response, "items") {
        let name = item["metadata"]["name"].as_str().unwrap_or_default();
        items.push((name.to_owned(), revision(item)));
    }
    Page { on, revision: revision(response), items }
}

/// Tries to create, replace or delete a random object.
async fn change_one(client: &mut WorkloadClient) {
    let name = format!("{PAGED_PREFIX}{:02}", client.random.between(0, OBJECTS));
    let value = client.unique().to_string();
    let object = config_map(client, &name, "value", &value);
    let (call, request) = match client.random.between(0, 5) {
        0 => (ClientRequest::Delete, (Method::DELETE, client.path("configmaps", &name), None)),
        1 | 2 => (ClientRequest::Create(value), create(client, "configmaps", object)),
        _ => (ClientRequest::Write(value), replace(client, "configmaps", &name, object, None)),
    };
    client.write(&name, call, request).await;
}
