//! Resolves what a user types (`po`, `deploy/web`, a manifest's kind) to an API path, with the server's discovery
//! documents.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use control::network::gateway;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIResource, APIResourceList};
use serde_json::Value;

use super::client::{is_code, user_error};
use super::retry::with_retries;
use crate::cli::output::print_warning;

/// An API resource, as reported by the server's discovery.
#[derive(Clone, Debug)]
pub struct DiscoveredResource {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub plural: String,
    pub namespaced: bool,
    names: Vec<String>,
    categories: Vec<String>,
}

impl DiscoveredResource {
    /// Returns the API path of the collection in `namespace`, or across all namespaces if it is `None`.
    pub fn collection_path(&self, namespace: Option<&str>) -> String {
        let prefix = if self.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", self.group) };
        match namespace.filter(|_| self.namespaced) {
            Some(namespace) => format!("{prefix}/{}/namespaces/{namespace}/{}", self.version, self.plural),
            None => format!("{prefix}/{}/{}", self.version, self.plural),
        }
    }

    /// Returns the API path of the object with this name. `namespace` is ignored for cluster-scoped resources.
    pub fn object_path(&self, namespace: &str, name: &str) -> String {
        format!("{}/{name}", self.collection_path(Some(namespace)))
    }

    /// Returns the name by which messages refer to an object, such as `deployment.apps/web`.
    pub fn display_name(&self, name: &str) -> String {
        let kind = self.kind.to_lowercase();
        if self.group.is_empty() { format!("{kind}/{name}") } else { format!("{kind}.{}/{name}", self.group) }
    }
}

/// All API resources that the server's discovery lists, with the core group first.
pub struct DiscoveredApiResources(Vec<DiscoveredResource>);

impl DiscoveredApiResources {
    /// Fetches the resources of every API group, with its preferred version first. An unavailable aggregated API is
    /// skipped with a warning.
    ///
    /// # Errors
    /// Fails if a discovery request fails.
    pub async fn load(client: &kube::Client) -> Result<Self> {
        let mut all = Vec::new();
        let core = with_retries(async || client.list_core_api_resources("v1").await).await?.map_err(user_error)?;
        all.extend(resources("", "v1", core));
        let groups = with_retries(async || client.list_api_groups().await).await?.map_err(user_error)?;
        for group in groups.groups {
            let others = group.versions.iter().filter(|version| Some(*version) != group.preferred_version.as_ref());
            for version in group.preferred_version.iter().chain(others) {
                // The masters serve discovery without a leader, so a 503 comes from an unavailable APIService.
                let list = with_retries(async || match client.list_api_group_resources(&version.group_version).await {
                    Err(error) if is_code(&error, 503) => Ok(None),
                    response => response.map(Some),
                });
                match list.await?.map_err(user_error)? {
                    Some(list) => all.extend(resources(&group.name, &version.version, list)),
                    None => {
                        print_warning(format!("{} is unavailable; see `hactl get apiservices`", version.group_version));
                    }
                }
            }
        }
        Ok(Self(all))
    }

    /// Finds a resource by its plural, singular, short name or kind. A suffix as in `plural.group` selects the API
    /// group.
    pub fn find(&self, name: &str) -> Result<&DiscoveredResource> {
        let wanted = name.to_lowercase();
        let (wanted, group) = match wanted.split_once('.') {
            Some((name, group)) => (name.to_owned(), Some(group.to_owned())),
            None => (wanted, None),
        };
        let found = self.0.iter().find(|resource| {
            group.as_ref().is_none_or(|group| *group == resource.group) && resource.names.contains(&wanted)
        });
        found.with_context(|| {
            format!("the server has no resource `{name}`; try `hactl get deployments`, `pods`, `nodes` …")
        })
    }

    /// Returns the resources in a category such as `all`, or else the one resource with that name.
    pub fn find_with_categories(&self, name: &str) -> Result<Vec<&DiscoveredResource>> {
        let mut seen = BTreeSet::new();
        let members = self.0.iter().filter(|resource| resource.categories.iter().any(|known| known == name));
        let group: Vec<_> = members.filter(|resource| seen.insert((&resource.group, &resource.plural))).collect();
        if group.is_empty() { self.find(name).map(|one| vec![one]) } else { Ok(group) }
    }

    /// Resolves the arguments `RESOURCE NAME…` or `RESOURCE/NAME…` to pairs of resource and object name.
    pub fn resolve_objects<'a>(&self, words: &'a [String]) -> Result<Vec<(&DiscoveredResource, &'a str)>> {
        let Some((first, rest)) = words.split_first() else { return Ok(Vec::new()) };
        if first.contains('/') {
            let pairs = words.iter().map(|word| {
                let (resource, name) = word.split_once('/').with_context(|| {
                    format!("`{word}`: either every word is RESOURCE/NAME or only the first is a resource")
                })?;
                anyhow::Ok((self.find(resource)?, name))
            });
            return pairs.collect();
        }
        if rest.is_empty() {
            bail!("name one: `{first} NAME`, or `{first}/NAME`");
        }
        let resource = self.find(first)?;
        Ok(rest.iter().map(|name| (resource, name.as_str())).collect())
    }

    /// Resolves arguments that must name exactly one object, like [`Self::resolve_objects`].
    pub fn resolve_object<'a>(&self, words: &'a [String]) -> Result<(&DiscoveredResource, &'a str)> {
        match self.resolve_objects(words)?[..] {
            [one] => Ok(one),
            ref several => bail!("name one object, not {}", several.len()),
        }
    }

    /// Finds the resource that matches a manifest's `apiVersion` and `kind`.
    pub fn for_manifest(&self, object: &Value) -> Result<&DiscoveredResource> {
        let text = |name: &str| object.get(name).and_then(Value::as_str).unwrap_or_default();
        let api = text("apiVersion");
        let kind = text("kind");
        if api.is_empty() || kind.is_empty() {
            bail!("a manifest needs `apiVersion` and `kind`");
        }
        let (group, version) = api.split_once('/').unwrap_or(("", api));
        let found = self
            .0
            .iter()
            .find(|resource| resource.group == group && resource.version == version && resource.kind == kind);
        found.with_context(|| {
            let has_group = self.0.iter().any(|resource| resource.group == group);
            let remedy = if group == gateway::GROUP && !has_group {
                "run `hactl cluster enable gateway-api` first"
            } else {
                "check `apiVersion` and `kind` of the manifest"
            };
            format!("the server has no {kind} in {api}; {remedy}")
        })
    }
}

fn resources(group: &str, version: &str, list: APIResourceList) -> impl Iterator<Item = DiscoveredResource> {
    let group = group.to_owned();
    let version = version.to_owned();
    list.resources.into_iter().filter(|row| !row.name.contains('/')).map(move |row| resource(&group, &version, row))
}

fn resource(group: &str, version: &str, row: APIResource) -> DiscoveredResource {
    let mut names = vec![row.name.clone(), row.singular_name, row.kind.to_lowercase()];
    names.extend(row.short_names.unwrap_or_default());
    DiscoveredResource {
        group: group.to_owned(),
        version: version.to_owned(),
        kind: row.kind,
        plural: row.name,
        namespaced: row.namespaced,
        names,
        categories: row.categories.unwrap_or_default(),
    }
}
