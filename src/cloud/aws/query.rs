//! AWS's Query protocol, which EC2, ELBv2, Auto Scaling and IAM speak: a signed form in, XML out; here both are JSON values.

use std::time::SystemTime;

use aws_credential_types::Credentials;
use aws_sigv4::http_request::{SignableBody, SignableRequest, sign};
use control::cloud::model::{Cause, Problem};
use control::json;
use serde_json::Value;

use super::Aws;
use crate::Result;
use crate::calls::{cause_of, unavailable};

/// Its name, as in permissions, and its version.
pub type Service = (&'static str, &'static str);
pub const EC2: Service = ("ec2", "2016-11-15");
pub const ELB: Service = ("elasticloadbalancing", "2015-12-01");
pub const SCALING: Service = ("autoscaling", "2011-01-01");
pub const IAM: Service = ("iam", "2010-05-08");
pub const STS: Service = ("sts", "2011-06-15");
/// The header that every request has.
pub const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded; charset=utf-8");

/// By a part of the error's code; the first that fits.
#[rustfmt::skip]
const CAUSES: &[(Cause, &[&str])] = &[
    (Cause::Throttled, &["RequestLimitExceeded", "Throttl"]),
    (Cause::PermissionDenied, &["UnauthorizedOperation", "AccessDenied", "OptInRequired"]),
    (Cause::Unauthenticated, &["AuthFailure", "Expired", "InvalidClientTokenId", "SignatureDoesNotMatch"]),
    (Cause::QuotaExceeded, &["Exceeded", "TooMany", "Insufficient"]),
    (Cause::NotFound, &["NotFound", "NoSuchEntity"]),
    (Cause::Pending, &["Duplicate", "Already", "InUse", "InProgress", "Incorrect", "Conflict", "Dependency", "Contention"]),
];

impl Aws {
    pub(super) fn url(&self, service: Service) -> String {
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

    pub(super) fn signed(
        &self,
        service: Service,
        body: String,
        credentials: Credentials,
        headers: &[(&str, &str)],
    ) -> Result<http::Request<String>> {
        let region = if service == IAM { "us-east-1" } else { &self.settings.region };
        let (url, identity) = (self.url(service), credentials.into());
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

    /// Numbers and flags of the answer are text.
    pub(super) async fn call(&self, service: Service, action: &str, parameters: Value) -> Result<Value> {
        let mut pairs = vec![("Action".into(), action.into()), ("Version".into(), service.1.into())];
        flatten("", &parameters, if service == EC2 { "" } else { ".member" }, &mut pairs);
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        let request = self.signed(service, body, self.credentials.get().await?, &[FORM])?;
        let answer = self.send(service, action, request).await;
        if answer.as_ref().is_err_and(|problem| problem.cause == Cause::Unauthenticated) {
            self.credentials.invalidate().await;
        }
        answer
    }

    /// Sends a signed request and returns the result in its response.
    pub(super) async fn send(&self, service: Service, action: &str, request: http::Request<String>) -> Result<Value> {
        let (_, text) = self.calls.send(request, |status, text| refusal(service, action, status, text)).await?;
        let document = roxmltree::Document::parse(&text).map_err(unavailable)?;
        // Anybody else's page would read as an empty list.
        let root = Some(document.root_element()).filter(|root| root.tag_name().name().ends_with("Response"));
        let root = root.ok_or_else(|| Cause::Unavailable.because(format!("the answer to {action} is none of AWS")))?;
        Ok(read(
            root.children()
                .find(|child| child.tag_name().name().strip_prefix(action) == Some("Result"))
                .unwrap_or(root),
        ))
    }

    /// The items of all pages.
    pub(super) async fn list(
        &self,
        service: Service,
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

fn read(element: roxmltree::Node<'_, '_>) -> Value {
    let children = element.children().filter(roxmltree::Node::is_element);
    match element.first_element_child().map(|first| first.tag_name().name()) {
        None => element.text().unwrap_or_default().trim().into(),
        Some("item" | "member") => children.map(read).collect(),
        Some(_) => children.map(|child| (child.tag_name().name(), read(child))).collect(),
    }
}

fn refusal(service: Service, action: &str, status: u16, text: &str) -> Problem {
    let document = roxmltree::Document::parse(text).ok();
    let said = |name| {
        document
            .iter()
            .flat_map(|all| all.descendants())
            .find(|one| one.tag_name().name() == name)
            .and_then(|one| one.text())
    };
    let (code, message) = (said("Code").unwrap_or("no code"), said("Message").unwrap_or_default());
    let cause = match CAUSES.iter().find(|(_, parts)| parts.iter().any(|part| code.contains(part))) {
        Some((cause, _)) => *cause,
        // EC2 hears of a new one seconds after IAM has made it.
        None if message.contains("Invalid IAM Instance Profile") => Cause::Pending,
        // It does not run yet, or no longer.
        None if code == "InvalidTarget" => Cause::Pending,
        None => cause_of(status),
    };
    cause.because(format!(
        "{}:{action}: {code}: {}",
        service.0,
        message.split(" Encoded authorization").next().unwrap_or_default()
    ))
}
