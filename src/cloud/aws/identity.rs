//! Instance identity on AWS: the machine signs a `GetCallerIdentity` request, and the master sends it to STS.
//!
//! The key is that of the instance identity role, which every instance has and which carries no permissions, so nodes
//! need no instance profile. The signed instance identity document is not used: it cannot be bound to a challenge, and
//! it needs a built-in certificate for each region.

use aws_credential_types::Credentials;
use control::cloud_resources::model::CloudErrorKind;
use control::object::json::text;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::query::{FORM, STS};
use super::{AwsProvider, machines};
use crate::Result;
use crate::api_client::unavailable;
use crate::attestation::{
    BAD_SIGNATURE, InstanceAttestationScheme, MALFORMED, NOT_A_MEMBER, VerifiedCloudInstance, VerifyIdentityError,
    is_path_segment,
};
use crate::metadata::CloudMetadataClient;

const CREDENTIALS_PATH: &str = "latest/meta-data/identity-credentials/ec2/security-credentials/ec2-instance";
const ACTION: &str = "GetCallerIdentity";
const BODY: &str = "Action=GetCallerIdentity&Version=2011-06-15";
const CHALLENGE_HEADER: &str = "x-hactl-challenge";
const SIGNED_HEADERS: &str = "content-type;host;x-amz-date;x-amz-security-token;x-hactl-challenge";

/// The parts of the signed request that the master cannot know. It supplies all others itself.
#[derive(Serialize, Deserialize)]
struct AwsIdentityProof {
    credential: String,
    signature: String,
    date: String,
    session_token: String,
}

/// Returns the instance id in the ARN of an instance identity role of `account`. The name of an IAM role cannot contain
/// a colon, so no other session has such an ARN.
fn instance_id<'a>(arn: &'a str, account: &str) -> Option<&'a str> {
    let id = arn.strip_prefix(&format!("arn:aws:sts::{account}:assumed-role/aws:ec2-instance/"))?;
    is_path_segment(id).then_some(id)
}

impl AwsProvider {
    /// Returns the id of the account in which the masters run.
    async fn account(&self) -> Result<&String> {
        let fetch = async || Ok(text(&self.call(STS, ACTION, json!({})).await?, "Account").to_owned());
        self.account.get_or_try_init(fetch).await
    }
}

#[async_trait::async_trait]
impl InstanceAttestationScheme for AwsProvider {
    async fn prove(&self, metadata: &CloudMetadataClient, challenge: &str) -> Result<String> {
        let key: Value = serde_json::from_str(&metadata.get(CREDENTIALS_PATH).await?).map_err(unavailable)?;
        let [id, secret, session_token] = ["AccessKeyId", "SecretAccessKey", "Token"].map(|name| text(&key, name));
        let credentials = Credentials::new(id, secret, Some(session_token.to_owned()), None, "instance identity");
        let request = self.sign_request(STS, BODY.to_owned(), credentials, &[FORM, (CHALLENGE_HEADER, challenge)])?;
        let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
        let part = |name: &str| header("authorization")?.split([' ', ',']).find_map(|part| part.strip_prefix(name));
        let (Some(credential), Some(signature), Some(date)) =
            (part("Credential="), part("Signature="), header("x-amz-date"))
        else {
            return Err(CloudErrorKind::Invalid.with_message("the request to STS has no signature"));
        };
        let [credential, signature, date, session_token] =
            [credential, signature, date, session_token].map(str::to_owned);
        serde_json::to_string(&AwsIdentityProof { credential, signature, date, session_token }).map_err(unavailable)
    }

    async fn verify(
        &self,
        proof: &str,
        challenge: &str,
    ) -> std::result::Result<VerifiedCloudInstance, VerifyIdentityError> {
        let AwsIdentityProof { credential, signature, date, session_token } =
            serde_json::from_str(proof).map_err(|_| MALFORMED)?;
        // Otherwise they could add their own list of signed headers, without the challenge.
        if !credential.split('/').all(is_path_segment) || !is_path_segment(&signature) {
            return Err(MALFORMED);
        }
        let authorization =
            format!("AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}");
        let request = http::Request::post(self.url(STS))
            .header(FORM.0, FORM.1)
            .header(CHALLENGE_HEADER, challenge)
            .header("authorization", authorization)
            .header("x-amz-date", date)
            .header("x-amz-security-token", session_token)
            .body(BODY.to_owned())
            .map_err(|_| MALFORMED)?;
        let caller = self.send(STS, ACTION, request).await.map_err(|error| match error.cause {
            CloudErrorKind::Unauthenticated | CloudErrorKind::PermissionDenied | CloudErrorKind::Invalid => {
                BAD_SIGNATURE
            }
            _ => error.into(),
        })?;
        let id = instance_id(text(&caller, "Arn"), self.account().await?).ok_or(NOT_A_MEMBER)?;
        let found = self.describe_instances("instance-id", &[id]).await?;
        let instance =
            found.iter().find(|one| one["instanceId"] == id && self.is_owned(one)).map(machines::parse_instance);
        let instance = instance.filter(|instance| !instance.stopping).ok_or(NOT_A_MEMBER)?;
        Ok(VerifiedCloudInstance { unique_id: id.to_owned(), name: instance.name, pool: instance.pool })
    }
}

#[test]
fn only_an_instance_identity_role_of_the_own_account_names_an_instance() {
    for (arn, expected) in [
        ("arn:aws:sts::1:assumed-role/aws:ec2-instance/i-0a", Some("i-0a")),
        ("arn:aws:sts::2:assumed-role/aws:ec2-instance/i-0a", None),
        // Whoever may assume a role chooses the name of the session.
        ("arn:aws:sts::1:assumed-role/developer/i-0a", None),
        ("arn:aws:sts::1:assumed-role/aws:ec2-instance/*", None),
    ] {
        assert_eq!(instance_id(arn, "1"), expected, "{arn}");
    }
}
