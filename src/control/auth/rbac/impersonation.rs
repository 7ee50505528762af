//! User impersonation: the permissions that it requires, and the resulting identity.
//!
//! The API server parses the headers, and passes the keys of `extra` decoded and in lower case. The requester must be
//! allowed all of [`ImpersonationRequest::required_permissions`] before the request runs as
//! [`ImpersonationRequest::user`].

use std::collections::BTreeMap;

use objects::names;

use crate::auth::authorizer::{
    ANONYMOUS_USER, AUTHENTICATED_GROUP, AuthorizationAttributes, SERVICE_ACCOUNTS_GROUP, UNAUTHENTICATED_GROUP,
    UserIdentity, split_service_account,
};

/// The API group of the virtual resources `userextras` and `uids`.
const AUTHENTICATION: &str = "authentication.k8s.io";

/// The identity that a request asks to impersonate, from its `Impersonate-*` headers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImpersonationRequest {
    /// The user name, from `Impersonate-User`.
    pub user: String,
    /// The UID, from `Impersonate-Uid`.
    pub uid: String,
    /// The groups, from the `Impersonate-Group` headers in order.
    pub groups: Vec<String>,
    /// The extra attributes, from the `Impersonate-Extra-<key>` headers.
    pub extra: BTreeMap<String, Vec<String>>,
}

/// The error for a request that impersonates groups, a UID or extra attributes, but no user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("requested groups, a uid or extras without impersonating a user")]
pub struct MissingUserError;

impl ImpersonationRequest {
    /// Returns whether the request has no impersonation headers.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the permissions that the requester needs for this impersonation. All of them are required.
    ///
    /// # Errors
    /// Fails if groups, a UID or extras are given without a user.
    pub fn required_permissions(&self) -> Result<Vec<AuthorizationAttributes>, MissingUserError> {
        if self.is_empty() {
            return Ok(Vec::new());
        }
        if self.user.is_empty() {
            return Err(MissingUserError);
        }
        let ask = |group: &str, resource: &str, name: &str| AuthorizationAttributes {
            verb: "impersonate".to_owned(),
            group: group.to_owned(),
            resource: resource.to_owned(),
            name: name.to_owned(),
            ..AuthorizationAttributes::default()
        };
        let mut checks = vec![match self.service_account() {
            Some((namespace, name)) => {
                AuthorizationAttributes { namespace: namespace.to_owned(), ..ask("", "serviceaccounts", name) }
            }
            None => ask("", "users", &self.user),
        }];
        checks.extend(self.groups.iter().map(|group| ask("", "groups", group)));
        for (key, values) in &self.extra {
            let of_key = |value: &String| AuthorizationAttributes {
                subresource: key.clone(),
                ..ask(AUTHENTICATION, "userextras", value)
            };
            checks.extend(values.iter().map(of_key));
        }
        if !self.uid.is_empty() {
            checks.push(ask(AUTHENTICATION, "uids", &self.uid));
        }
        Ok(checks)
    }

    /// Returns the impersonated identity. A ServiceAccount gets its standard groups if none are requested, and every
    /// identity gets `system:authenticated` or `system:unauthenticated`.
    pub fn user(&self) -> UserIdentity {
        let mut groups = self.groups.clone();
        if let (true, Some((namespace, _))) = (groups.is_empty(), self.service_account()) {
            groups.extend([SERVICE_ACCOUNTS_GROUP.to_owned(), format!("{SERVICE_ACCOUNTS_GROUP}:{namespace}")]);
        }
        let has = |group: &str| groups.iter().any(|current| current == group);
        let implicit_group = match self.user == ANONYMOUS_USER {
            true => (!has(UNAUTHENTICATED_GROUP)).then_some(UNAUTHENTICATED_GROUP),
            false => (!has(AUTHENTICATED_GROUP) && !has(UNAUTHENTICATED_GROUP)).then_some(AUTHENTICATED_GROUP),
        };
        groups.extend(implicit_group.map(str::to_owned));
        UserIdentity { name: self.user.clone(), uid: self.uid.clone(), groups, extra: self.extra.clone() }
    }

    /// Returns the namespace and name if the impersonated user is a valid ServiceAccount.
    fn service_account(&self) -> Option<(&str, &str)> {
        split_service_account(&self.user)
            .filter(|(namespace, name)| names::label(namespace).is_empty() && names::subdomain(name).is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(user: &str, groups: &[&str]) -> ImpersonationRequest {
        ImpersonationRequest {
            user: user.into(),
            groups: groups.iter().map(|group| (*group).to_owned()).collect(),
            ..ImpersonationRequest::default()
        }
    }

    #[test]
    fn each_impersonated_attribute_needs_a_permission() {
        let mut full = requested("jane", &["dev", "ops"]);
        full.uid = "06f6ce97".into();
        full.extra.insert("scopes".into(), vec!["view".into(), "development".into()]);
        let authentication = "authentication.k8s.io";
        for (requested, expected) in [
            (ImpersonationRequest::default(), vec![]),
            (requested("jane", &[]), vec!["|users|||jane".to_owned()]),
            (requested("system:serviceaccount:ns:app", &[]), vec!["|serviceaccounts||ns|app".to_owned()]),
            (requested("system:serviceaccount:ns", &[]), vec!["|users|||system:serviceaccount:ns".to_owned()]),
            (requested("system:serviceaccount:A:b", &[]), vec!["|users|||system:serviceaccount:A:b".to_owned()]),
            (requested("system:serviceaccount:a:b:c", &[]), vec!["|users|||system:serviceaccount:a:b:c".to_owned()]),
            (
                full,
                vec![
                    "|users|||jane".to_owned(),
                    "|groups|||dev".to_owned(),
                    "|groups|||ops".to_owned(),
                    format!("{authentication}|userextras|scopes||view"),
                    format!("{authentication}|userextras|scopes||development"),
                    format!("{authentication}|uids|||06f6ce97"),
                ],
            ),
        ] {
            let checks = requested.required_permissions().expect("a user");
            let checks: Vec<String> = checks
                .iter()
                .inspect(|check| assert_eq!(check.verb, "impersonate"))
                .map(|c| format!("{}|{}|{}|{}|{}", c.group, c.resource, c.subresource, c.namespace, c.name))
                .collect();
            assert_eq!(checks, expected);
        }
        let error = requested("", &["system:masters"]).required_permissions().expect_err("nobody");
        assert_eq!(error.to_string(), "requested groups, a uid or extras without impersonating a user");
    }

    #[test]
    fn impersonated_users_get_implicit_groups() {
        for (user, groups, expected) in [
            ("jane", &[][..], &["system:authenticated"][..]),
            ("jane", &["dev"], &["dev", "system:authenticated"]),
            ("jane", &["system:authenticated", "dev"], &["system:authenticated", "dev"]),
            ("jane", &["system:unauthenticated"], &["system:unauthenticated"]),
            ("system:anonymous", &[], &["system:unauthenticated"]),
            ("system:anonymous", &["x"], &["x", "system:unauthenticated"]),
            (
                "system:serviceaccount:ns:app",
                &[],
                &["system:serviceaccounts", "system:serviceaccounts:ns", "system:authenticated"],
            ),
            ("system:serviceaccount:ns:app", &["x"], &["x", "system:authenticated"]),
        ] {
            let requested = requested(user, groups);
            assert_eq!(requested.user().groups, expected, "{requested:?}");
        }
    }
}
