//! Reads the AWS profile and the environment variables of the providers' own command-line tools. Flags and settings
//! take precedence over both.
//!
//! The AWS settings are here and not in `aws/`, because S3 snapshots use them in every build and with every provider.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The keys of an AWS profile that are read here. The SDK reads those for credentials.
const PROFILE_KEYS: [&str; 4] = ["region", "endpoint_url", "ca_bundle", "ignore_configured_endpoint_urls"];

/// Snapshot of the non-empty environment variables and the AWS profile. It does not implement `Debug`, because it
/// contains secrets.
#[derive(Clone, Default)]
pub struct CloudEnvironmentVariables {
    variables: BTreeMap<String, String>,
    aws_profile: BTreeMap<&'static str, String>,
}

impl CloudEnvironmentVariables {
    /// Reads the process's variables and the selected profile of the AWS configuration files. Blocks briefly.
    pub fn load() -> Self {
        let variables =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self { aws_profile: load_aws_profile(), ..Self::from_variables(variables) }
    }

    /// Creates an environment from the given variables, without an AWS profile.
    pub fn from_variables(variables: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>) -> Self {
        let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
        let variables = variables.filter(|(_, value): &(String, String)| !value.is_empty()).collect();
        Self { variables, aws_profile: BTreeMap::new() }
    }

    /// Returns the first of these variables that is set.
    pub fn first(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.variables.get(*name)).map(String::as_str)
    }

    fn aws(&self, names: &[&str], profile_key: &str) -> Option<&str> {
        self.first(names).or_else(|| self.aws_profile.get(profile_key).map(String::as_str))
    }

    /// Returns the AWS region that the variables or the profile select.
    pub fn aws_region(&self) -> Option<&str> {
        self.aws(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region")
    }

    /// Returns the URL that replaces the public endpoint of an AWS service such as `EC2` or `S3`, without a final
    /// slash.
    pub fn aws_endpoint(&self, service: &str) -> Option<&str> {
        let ignore = self.aws(&["AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"], "ignore_configured_endpoint_urls");
        if ignore.is_some_and(|ignore| ignore.eq_ignore_ascii_case("true")) {
            return None;
        }
        let url = self.aws(&[&format!("AWS_ENDPOINT_URL_{service}"), "AWS_ENDPOINT_URL"], "endpoint_url")?;
        Some(url.trim_end_matches('/'))
    }

    /// Returns the PEM file that replaces the machine's root certificates for calls to AWS.
    pub fn aws_ca_bundle(&self) -> Option<PathBuf> {
        self.aws(&["AWS_CA_BUNDLE"], "ca_bundle").map(PathBuf::from)
    }
}

#[cfg(feature = "aws")]
fn load_aws_profile() -> BTreeMap<&'static str, String> {
    let (files, variables, locations) = Default::default();
    // The SDK reads the files synchronously although its function is async.
    match futures::executor::block_on(aws_config::profile::load(&files, &variables, &locations, None)) {
        Ok(profile) => PROFILE_KEYS.into_iter().filter_map(|key| Some((key, profile.get(key)?.to_owned()))).collect(),
        Err(error) => {
            tracing::warn!(%error, "failed to read the AWS configuration files");
            BTreeMap::new()
        }
    }
}

#[cfg(not(feature = "aws"))]
fn load_aws_profile() -> BTreeMap<&'static str, String> {
    BTreeMap::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_aws_endpoint_wins() {
        let all = ("AWS_ENDPOINT_URL", "http://all/");
        let mut environment = CloudEnvironmentVariables::from_variables([
            all,
            ("AWS_ENDPOINT_URL_EC2", "http://ec2"),
            ("AWS_ENDPOINT_URL_S3", ""),
        ]);
        environment.aws_profile.insert("endpoint_url", "http://profile".into());
        assert_eq!(environment.aws_endpoint("EC2"), Some("http://ec2"));
        assert_eq!(environment.aws_endpoint("S3"), Some("http://all"));
        assert_eq!(
            CloudEnvironmentVariables::from_variables([all, ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")])
                .aws_endpoint("S3"),
            None
        );
    }

    #[test]
    fn the_region_variables_take_precedence_over_the_profile() {
        let both = [("AWS_DEFAULT_REGION", "a"), ("AWS_REGION", "b")];
        for (variables, expected) in [(&both[..0], "eu-west-1"), (&both[..1], "a"), (&both[..], "b")] {
            let mut environment = CloudEnvironmentVariables::from_variables(variables.iter().copied());
            environment.aws_profile.insert("region", "eu-west-1".into());
            assert_eq!(environment.aws_region(), Some(expected));
        }
    }
}
