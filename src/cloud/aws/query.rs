//! The AWS Query protocol, used by EC2, ELBv2, Auto Scaling and IAM. Requests are signed forms and responses are XML;
//! this module represents both as JSON values.

use std::time::SystemTime;

use aws_credential_types::Credentials;
use aws_sigv4::http_request::{SignableBody, SignableRequest, sign};
use control::cloud_resources::model::{CloudError, CloudErrorKind};
use control::object::json;
use serde_json::Value;

use super::AwsProvider;
use crate::Result;
use crate::api_client::{classify_status, unavailable};

/// An AWS service: its name as used in IAM permissions, and its API version.
pub type AwsService = (&'static str, &'static str);
/// The Amazon EC2 API.
pub const EC2: AwsService = ("ec2", "2016-11-15");
/// The AWS Elastic Load Balancing v2 API.
pub const ELB: AwsService = ("elasticloadbalancing", "2015-12-01");
/// The Amazon EC2 Auto Scaling API.
pub const SCALING: AwsService = ("autoscaling", "2011-01-01");
/// The AWS Identity and Access Management API.
pub const IAM: AwsService = ("iam", "2010-05-08");
/// The AWS Security Token Service API.
pub const STS: AwsService = ("sts", "2011-06-15");
/// The `Content-Type` header of every AWS Query request.
pub const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded; charset=utf-8");

/// Classifies AWS errors by substrings of the error code. The first match wins.
#[rustfmt::skip]
const CAUSES: &[(CloudErrorKind, &[&str])] = &[
    (CloudErrorKind::Throttled, &["RequestLimitExceeded", "Throttl"]),
    (CloudErrorKind::PermissionDenied, &["UnauthorizedOperation", "AccessDenied", "OptInRequired"]),
    (CloudErrorKind::Unauthenticated, &["AuthFailure", "Expired", "InvalidClientTokenId", "SignatureDoesNotMatch"]),
    (CloudErrorKind::QuotaExceeded, &["Exceeded", "TooMany", "Insufficient"]),
    (CloudErrorKind::NotFound, &["NotFound", "NoSuchEntity"]),
    (CloudErrorKind::Pending, &["Duplicate", "Already", "InUse", "InProgress", "Incorrect", "Conflict", "Dependency", "Contention"]),
];

impl AwsProvider {
    pub(super) fn url(&self, service: AwsService) -> String {
        let service_id = match service {
            ELB => "ELASTIC_LOAD_BALANCING_V2",
            SCALING => "AUTO_SCALING",
            IAM => "IAM",
            STS => "STS",
            _ => "EC2",
        };
        let endpoint = match self.settings.endpoint.as_str() {
            "" => self.environment.aws_endpoint(service_id).unwrap_or_default(),
            given => given,
        };
        match endpoint {
            "" if service == IAM => "https://iam.amazonaws.com/".to_owned(),
            "" => format!("https://{}.{}.amazonaws.com/", service.0, self.settings.region),
            given => format!("{given}/"),
        }
    }

    pub(super) fn sign_request(
        &self,
        service: AwsService,
        body: String,
        credentials: Credentials,
        headers: &[(&str, &str)],
    ) -> Result<http::Request<String>> {
        let region = if service == IAM { "us-east-1" } else { &self.settings.region };
        let url = self.url(service);
        let identity = credentials.into();
        let signer = aws_sigv4::sign::v4::SigningParams::builder()
            .identity(&identity)
            .region(region)
            .name(service.0)
            .time(SystemTime::now());
        let signer = signer.settings(Default::default()).build().map_err(unavailable)?.into();
        let signable =
            SignableRequest::new("POST", &url, headers.iter().copied(), SignableBody::Bytes(body.as_bytes()))
                .map_err(unavailable)?;
        let (signature, _) = sign(signable, &signer).map_err(unavailable)?.into_parts();
        let request = headers.iter().fold(http::Request::post(&url), |all, (name, value)| all.header(*name, *value));
        let mut request = request.body(body).map_err(unavailable)?;
        signature.apply_to_request_http1x(&mut request);
        Ok(request)
    }

    /// Calls an AWS API action. Numbers and booleans in the response are strings.
    pub(super) async fn call(&self, service: AwsService, action: &str, parameters: Value) -> Result<Value> {
        let mut pairs = vec![("Action".into(), action.into()), ("Version".into(), service.1.into())];
        flatten("", &parameters, if service == EC2 { "" } else { ".member" }, &mut pairs);
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        let request = self.sign_request(service, body, self.credentials.get().await?, &[FORM])?;
        let response = self.send(service, action, request).await;
        if response.as_ref().is_err_and(|error| error.cause == CloudErrorKind::Unauthenticated) {
            self.credentials.invalidate().await;
        }
        response
    }

    /// Sends a signed request and returns the result in its response.
    pub(super) async fn send(
        &self,
        service: AwsService,
        action: &str,
        request: http::Request<String>,
    ) -> Result<Value> {
        let (_, text) = self.calls.send(request, |status, text| parse_error(service, action, status, text)).await?;
        let document = roxmltree::Document::parse(&text).map_err(unavailable)?;
        // A page from another server, such as a proxy, would otherwise be parsed as an empty list.
        let root = Some(document.root_element()).filter(|root| root.tag_name().name().ends_with("Response"));
        let root = root.ok_or_else(|| {
            CloudErrorKind::Unavailable.with_message(format!("the response to {action} is not from AWS"))
        })?;
        Ok(xml_to_json(
            root.children()
                .find(|child| child.tag_name().name().strip_prefix(action) == Some("Result"))
                .unwrap_or(root),
        ))
    }

    /// Calls a paginated AWS API action and returns the items of all pages.
    pub(super) async fn list(
        &self,
        service: AwsService,
        action: &str,
        mut parameters: Value,
        field: &str,
    ) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        loop {
            let page = self.call(service, action, parameters.clone()).await?;
            all.extend_from_slice(json::items(&page, field));
            let Some(next) = ["nextToken", "NextToken", "NextMarker"]
                .map(|name| json::text(&page, name))
                .into_iter()
                .find(|next| !next.is_empty())
            else {
                return Ok(all);
            };
            parameters[if service == ELB { "Marker" } else { "NextToken" }] = next.into();
        }
    }
}

fn flatten(path: &str, value: &Value, member: &str, pairs: &mut Vec<(String, String)>) {
    match value {
        Value::Null => {}
        Value::Object(fields) => fields
            .iter()
            .for_each(|(name, field)| flatten(format!("{path}.{name}").trim_start_matches('.'), field, member, pairs)),
        Value::Array(items) => items
            .iter()
            .zip(1..)
            .for_each(|(item, number)| flatten(&format!("{path}{member}.{number}"), item, member, pairs)),
        Value::String(text) => pairs.push((path.into(), text.clone())),
        other => pairs.push((path.into(), other.to_string())),
    }
}

fn xml_to_json(element: roxmltree::Node<'_, '_>) -> Value {
    let children = element.children().filter(roxmltree::Node::is_element);
    match element.first_element_child().map(|first| first.tag_name().name()) {
        None => element.text().unwrap_or_default().trim().into(),
        Some("item" | "member") => children.map(xml_to_json).collect(),
        Some(_) => children.map(|child| (child.tag_name().name(), xml_to_json(child))).collect(),
    }
}

fn parse_error(service: AwsService, action: &str, status: u16, text: &str) -> CloudError {
    let document = roxmltree::Document::parse(text).ok();
    let element_text = |name| {
        document
            .iter()
            .flat_map(|all| all.descendants())
            .find(|one| one.tag_name().name() == name)
            .and_then(|one| one.text())
    };
    let code = element_text("Code").unwrap_or("no code");
    let message = element_text("Message").unwrap_or_default();
    let cause = match CAUSES.iter().find(|(_, parts)| parts.iter().any(|part| code.contains(part))) {
        Some((cause, _)) => *cause,
        // A new instance profile becomes visible to EC2 seconds after IAM has created it.
        None if message.contains("Invalid IAM Instance Profile") => CloudErrorKind::Pending,
        // The target instance is not running yet, or no longer.
        None if code == "InvalidTarget" => CloudErrorKind::Pending,
        None => classify_status(status),
    };
    cause.with_message(format!(
        "{}:{action}: {code}: {}",
        service.0,
        message.split(" Encoded authorization").next().unwrap_or_default()
    ))
}
