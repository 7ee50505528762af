//! Reads the AWS profile and the environment variables of the providers' own command-line tools. Flags and settings
//! take precedence over both.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The AWS services that the provider calls, as named in `AWS_ENDPOINT_URL_<SERVICE>`.
const AWS_SERVICES: [&str; 4] = ["EC2", "ELASTIC_LOAD_BALANCING_V2", "AUTO_SCALING", "IAM"];
/// The variable with which gcloud overrides the endpoint of Compute Engine.
pub(crate) const GCP_ENDPOINT: &str = "CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE";
/// The keys of an AWS profile that are read here. The SDK reads those for credentials.
const PROFILE_KEYS: [&str; 4] = ["region", "endpoint_url", "ca_bundle", "ignore_configured_endpoint_urls"];

/// Snapshot of the non-empty environment variables and the AWS profile. It does not implement `Debug`, because it
/// contains secrets.
#[derive(Clone, Default)]
pub struct CloudEnvironment {
    variables: BTreeMap<String, String>,
    aws_profile: BTreeMap<&'static str, String>,
}

impl CloudEnvironment {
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

    /// Returns the default for `--region`.
    pub fn region(&self, provider: &str) -> Option<&str> {
        match provider {
            "aws" => self.aws(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region"),
            "azure" => self.first(&["AZURE_DEFAULTS_LOCATION"]),
            "gcp" => self.first(&["CLOUDSDK_COMPUTE_REGION"]),
            _ => None,
        }
    }

    /// Returns the default for `--project`.
    pub fn project(&self, provider: &str) -> Option<&str> {
        match provider {
            "azure" => self.first(&["AZURE_SUBSCRIPTION_ID"]),
            "gcp" => self.first(&["CLOUDSDK_CORE_PROJECT", "GOOGLE_CLOUD_PROJECT"]),
            _ => None,
        }
    }

    /// Returns the default for `--endpoint`: the one URL that replaces all of the provider's APIs, without a final slash.
    pub fn endpoint(&self, provider: &str) -> Option<&str> {
        match provider {
            "aws" => {
                let [first, others @ ..] = AWS_SERVICES.map(|service| self.aws_endpoint(service));
                first.filter(|_| others.iter().all(|other| *other == first))
            }
            "gcp" => {
                let url = self.first(&[GCP_ENDPOINT])?.trim_end_matches('/');
                Some(url.strip_suffix("/compute/v1").unwrap_or(url))
            }
            _ => None,
        }
    }

    /// Returns the URL that replaces the public endpoint of an AWS service such as `EC2` or `S3`, without a final slash.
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
        let mut environment = CloudEnvironment::from_variables([
            all,
            ("AWS_ENDPOINT_URL_EC2", "http://ec2"),
            ("AWS_ENDPOINT_URL_S3", ""),
        ]);
        environment.aws_profile.insert("endpoint_url", "http://profile".into());
        assert_eq!(environment.aws_endpoint("EC2"), Some("http://ec2"));
        assert_eq!(environment.aws_endpoint("S3"), Some("http://all"));
        assert_eq!(environment.endpoint("aws"), None, "the services differ");
        assert_eq!(CloudEnvironment::from_variables([all]).endpoint("aws"), Some("http://all"));
        assert_eq!(CloudEnvironment::from_variables([all]).endpoint("gcp"), None);
        assert_eq!(
            CloudEnvironment::from_variables([all, ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")]).aws_endpoint("S3"),
            None
        );
    }

    #[test]
    fn each_provider_has_its_own_defaults() {
        let mut environment = CloudEnvironment::from_variables([
            ("AZURE_SUBSCRIPTION_ID", "s"),
            ("GOOGLE_CLOUD_PROJECT", "p"),
            ("CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE", "https://private/compute/v1/"),
        ]);
        environment.aws_profile.insert("region", "eu-west-1".into());
        assert_eq!([environment.region("aws"), environment.region("gcp")], [Some("eu-west-1"), None]);
        assert_eq!([environment.project("azure"), environment.project("gcp")], [Some("s"), Some("p")]);
        assert_eq!(environment.endpoint("gcp"), Some("https://private"));
        assert_eq!(
            CloudEnvironment::from_variables([("AWS_DEFAULT_REGION", "a"), ("AWS_REGION", "b")]).region("aws"),
            Some("b")
        );
    }
}
