//! The cluster's two service accounts. That of the masters has a custom role with the permissions of
//! `deploy/gcp-masters.json`. That of the nodes has no role; the metadata server needs one to issue identity tokens.
//!
//! The accounts are created and deleted with the network, using the user's credentials. Masters cannot call these APIs.
//!
//! **Invariant:** an IAM policy is written with the `etag` that was read, and only the cluster's own bindings change.

use control::cloud_resources::model::CloudErrorKind;
use control::object::json::{items, list};
use serde_json::{Value, json};

use super::GcpProvider;
use crate::api_client::unavailable;
use crate::{Result, ignore_not_found, ignore_not_owned, last_segment, matches_desired, not_owned_error};

/// A Google API with the variable by which gcloud overrides its endpoint.
struct GoogleApiEndpoint {
    url: &'static str,
    variable: &'static str,
}

const IAM: GoogleApiEndpoint =
    GoogleApiEndpoint { url: "https://iam.googleapis.com", variable: "CLOUDSDK_API_ENDPOINT_OVERRIDES_IAM" };
const PROJECTS: GoogleApiEndpoint = GoogleApiEndpoint {
    url: "https://cloudresourcemanager.googleapis.com",
    variable: "CLOUDSDK_API_ENDPOINT_OVERRIDES_CLOUDRESOURCEMANAGER",
};
/// The IAM policy version that supports conditions. An earlier version would drop the conditions of other bindings.
const POLICY_VERSION: u32 = 3;

pub(super) const MASTERS: &str = "masters";
pub(super) const NODES: &str = "nodes";

impl GcpProvider {
    /// Returns the address of the service account for [`MASTERS`] or [`NODES`].
    pub(super) fn account_email(&self, machines: &str) -> String {
        format!("{}-{machines}@{}.iam.gserviceaccount.com", self.settings.cluster, self.settings.project)
    }

    fn project_path(&self) -> String {
        format!("projects/{}", self.settings.project)
    }

    fn account_path(&self, machines: &str) -> String {
        format!("{}/serviceAccounts/{}", self.project_path(), self.account_email(machines))
    }

    fn role_path(&self) -> String {
        format!("{}/roles/{}_masters", self.project_path(), self.settings.cluster.replace('-', "_"))
    }

    async fn call_api(&self, api: &GoogleApiEndpoint, method: &str, path: &str, body: Value) -> Result<Value> {
        let overridden = std::env::var(api.variable).unwrap_or_default();
        let endpoints = [overridden.trim_end_matches('/'), self.settings.endpoint.as_str()];
        let endpoint = endpoints.into_iter().find(|url| !url.is_empty()).unwrap_or(api.url);
        self.call_url(method, format!("{endpoint}/v1/{path}"), body).await
    }

    /// Reads a service account or role of this cluster.
    async fn find_in_iam(&self, path: &str) -> Result<Option<Value>> {
        match ignore_not_found(self.call_api(&IAM, "GET", path, Value::Null).await)? {
            Some(current) if current["description"] != self.owner_marker() => Err(not_owned_error(path)),
            current => Ok(current),
        }
    }

    /// Makes `binding` the only one of its role in the policy of `path`; `None` removes the role's bindings.
    async fn bind(&self, api: &GoogleApiEndpoint, path: &str, role: &str, binding: Option<Value>) -> Result<()> {
        let (query, options) = match api.url == IAM.url {
            true => (format!("?options.requestedPolicyVersion={POLICY_VERSION}"), Value::Null),
            false => (String::new(), json!({"options": {"requestedPolicyVersion": POLICY_VERSION}})),
        };
        let mut policy = self.call_api(api, "POST", &format!("{path}:getIamPolicy{query}"), options).await?;
        let current = Vec::from_iter(items(&policy, "bindings").iter().filter(|one| one["role"] == role));
        if matches_desired(&json!(current), &json!(binding.as_slice())) {
            return Ok(());
        }
        let bindings = list(&mut policy, "bindings");
        bindings.retain(|one| one["role"] != role);
        bindings.extend(binding);
        policy["version"] = POLICY_VERSION.into();
        match self.call_api(api, "POST", &format!("{path}:setIamPolicy"), json!({"policy": policy})).await {
            // A new account or role takes up to a minute to be usable in policies.
            Err(error) if error.message.contains("does not exist") => {
                Err(CloudErrorKind::Pending.with_message(error.message))
            }
            result => result.map(drop),
        }
    }

    /// Returns the IAM condition that excludes the instances and disks that are not named after this cluster.
    fn own_resources_condition(&self) -> Value {
        let clauses = [("Instance", "instances"), ("Disk", "disks")].map(|(kind, collection)| {
            format!(
                "(resource.type != 'compute.googleapis.com/{kind}' || \
                 resource.name.extract('/{collection}/{{name}}').startsWith('{}-'))",
                self.settings.cluster
            )
        });
        json!({"title": self.settings.cluster, "expression": clauses.join(" && ")})
    }

    async fn ensure_role(&self) -> Result<()> {
        let path = self.role_path();
        let mut role: Value =
            serde_json::from_str(include_str!("../../../deploy/gcp-masters.json")).map_err(unavailable)?;
        role["description"] = self.owner_marker().into();
        let Some(current) = self.find_in_iam(&path).await? else {
            let new = json!({"roleId": last_segment(&path), "role": role});
            return self.call_api(&IAM, "POST", &format!("{}/roles", self.project_path()), new).await.map(drop);
        };
        // A deleted role keeps its id for weeks.
        if current["deleted"] == true {
            self.call_api(&IAM, "POST", &format!("{path}:undelete"), json!({})).await?;
        }
        if !matches_desired(&current["includedPermissions"], &role["includedPermissions"]) {
            self.call_api(&IAM, "PATCH", &format!("{path}?updateMask=includedPermissions"), role).await?;
        }
        Ok(())
    }

    pub(super) async fn ensure_accounts(&self) -> Result<()> {
        for machines in [MASTERS, NODES] {
            if self.find_in_iam(&self.account_path(machines)).await?.is_none() {
                let id = format!("{}-{machines}", self.settings.cluster);
                let new = json!({"accountId": id, "serviceAccount": {"description": self.owner_marker()}});
                self.call_api(&IAM, "POST", &format!("{}/serviceAccounts", self.project_path()), new).await?;
            }
        }
        self.ensure_role().await?;
        let role = self.role_path();
        let members = [format!("serviceAccount:{}", self.account_email(MASTERS))];
        let binding = json!({"role": role, "members": members, "condition": self.own_resources_condition()});
        self.bind(&PROJECTS, &self.project_path(), &role, Some(binding)).await?;
        // Masters may give new machines these two accounts, and no other.
        for machines in [MASTERS, NODES] {
            let role = "roles/iam.serviceAccountUser";
            let binding = json!({"role": role, "members": members});
            let bound = ignore_not_found(self.bind(&IAM, &self.account_path(machines), role, Some(binding)).await)?;
            bound.ok_or_else(|| {
                CloudErrorKind::Pending.with_message(format!("the account of the {machines} is not visible yet"))
            })?;
        }
        Ok(())
    }

    /// Returns the paths of the role and the accounts that exist, in the order of their removal.
    pub(super) async fn iam_resources(&self) -> Result<Vec<String>> {
        let mut paths = Vec::new();
        for path in [self.role_path(), self.account_path(MASTERS), self.account_path(NODES)] {
            match ignore_not_owned(self.find_in_iam(&path).await) {
                // Missing access to IAM must not prevent the removal of the resources that cost money.
                Err(error) if error.cause == CloudErrorKind::PermissionDenied => {
                    tracing::warn!(path, %error, "failed to read IAM resource; it will not be deleted");
                }
                current => paths.extend(current?.filter(|one| one["deleted"] != true).map(|_| path)),
            }
        }
        Ok(paths)
    }

    pub(super) async fn remove_accounts(&self) -> Result<()> {
        for path in self.iam_resources().await? {
            if path == self.role_path() {
                self.bind(&PROJECTS, &self.project_path(), &path, None).await?;
            }
            ignore_not_found(self.call_api(&IAM, "DELETE", &path, Value::Null).await)?;
        }
        Ok(())
    }
}
