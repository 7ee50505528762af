//! Approving or signing a CertificateSigningRequest also needs a permission on its signer.

use control::auth::authorizer::UserIdentity;
use http::StatusCode;
use serde_json::json;

use crate::TestApiServer;

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

#[tokio::test]
async fn approving_and_signing_need_permission_on_the_signer() {
    let mut api = TestApiServer::new().await;
    let pem = "-----BEGIN CERTIFICATE REQUEST-----\n\
        MIHMMHQCAQAwEjEQMA4GA1UEAwwHc29tZW9uZTBZMBMGByqGSM49AgEGCCqGSM49\n\
        AwEHA0IABMfISuG4N3STfKDC9D1hLxzTUfuw+eZ9imUkrQrhbZd/uN61JU2sp/wV\n\
        PR66uvp/2LqDTqk6OKEIMyVwB3APNJOgADAKBggqhkjOPQQDAgNIADBFAiAftoST\n\
        KEmM/ioIlZJjsH6iIL2kZzG++0Y63o/7Bj0wuwIhAM6iNhYcUzJF6D4JLIIA/fBQ\n\
        QW0UxIwtoAQ7cHY+yulW\n\
        -----END CERTIFICATE REQUEST-----\n";
    let request = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, pem);
    let spec = json!({"request": request, "signerName": "example.com/web", "usages": ["client auth"]});
    let created = api.post(REQUESTS, json!({"metadata": {"name": "r"}, "spec": spec})).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let all = json!({"apiGroups": ["certificates.k8s.io"], "resources": ["certificatesigningrequests/approval",
        "certificatesigningrequests/status"], "verbs": ["update", "patch"]});
    let signers = |verb: &str, name: &str| json!({"apiGroups": ["certificates.k8s.io"], "resources": ["signers"], "resourceNames": [name], "verbs": [verb]});
    for (user, rules) in [
        ("clerk", json!([all])),
        ("other", json!([all, signers("approve", "example.com/mail")])),
        ("approver", json!([all, signers("approve", "example.com/*")])),
        ("signer", json!([all, signers("sign", "example.com/web")])),
    ] {
        let role = api.post(&format!("{RBAC}/clusterroles"), json!({"metadata": {"name": user}, "rules": rules})).await;
        assert_eq!(role.status, StatusCode::CREATED, "{}", role.text);
        let binding = json!({
            "metadata": {"name": user},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": user},
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}],
        });
        let bound = api.post(&format!("{RBAC}/clusterrolebindings"), binding).await;
        assert_eq!(bound.status, StatusCode::CREATED, "{}", bound.text);
    }
    let approved = json!({"status": {"conditions": [
        {"type": "Approved", "status": "True", "reason": "r", "message": "m"}]}});
    let certificate = "-----BEGIN CERTIFICATE-----\n\
        MIIBbTCCAROgAwIBAgIUGizF3uhbURpbLsVmdn36qUNCvMgwCgYIKoZIzj0EAwIw\n\
        DDEKMAgGA1UEAwwBYTAeFw0yNjEyMjYxOTQzMDRaFw0yNzAxMjUxOTQzMDRaMAwx\n\
        CjAIBgNVBAMMAWEwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAR+CxS+VwLjR2wD\n\
        TCRUebVrabnYE2/0wCOvy9UZDDSgQDwBToKka8o9ePakWeToFcdhdqejtAFblrSp\n\
        tesjOM0Do1MwUTAdBgNVHQ4EFgQUJ/T381YKqcpqRvOqzA6i6zMzobwwHwYDVR0j\n\
        BBgwFoAUJ/T381YKqcpqRvOqzA6i6zMzobwwDwYDVR0TAQH/BAUwAwEB/zAKBggq\n\
        hkjOPQQDAgNIADBFAiBawqt2U4iI0cx29nDBnbKvfdL3Y+ElAG6W5Yk8juxj3AIh\n\
        AIstvxX4BZ7jYrmpieIKKYgcXzsvnXMzlovQtajRSaYH\n\
        -----END CERTIFICATE-----\n";
    let certificate = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, certificate);
    let signed = json!({"status": {"certificate": certificate}});
    for (user, part, body, code) in [
        ("clerk", "approval", &approved, 403),
        ("other", "approval", &approved, 403),
        ("signer", "approval", &approved, 403),
        ("approver", "approval", &approved, 200),
        ("approver", "status", &signed, 403),
        ("signer", "status", &signed, 200),
    ] {
        api.user = Some(UserIdentity::authenticated(user, vec![]));
        let response = api.patch(&format!("{REQUESTS}/r/{part}"), "merge-patch+json", body.clone()).await;
        assert_eq!(response.status.as_u16(), code, "{user} {part}: {}", response.text);
        if code == 403 {
            let text = response.text.replace('\\', "");
            assert!(text.contains("requests with signerName \"example.com/web\""), "{text}");
        }
    }
}
