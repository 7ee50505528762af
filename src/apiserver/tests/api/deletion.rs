//! The propagation policy of DELETE, and the deletion of collections.

use control::object::resource_of;
use http::StatusCode;
use objects::ServedKindSet;
use serde_json::{Value, json};

use super::{MAPS, TestApiServer};

const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";

#[tokio::test]
async fn delete_without_a_policy_uses_the_default_of_the_kind() {
    let api = TestApiServer::new().await;
    let job = |name: &str| {
        let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
        json!({"metadata": {"name": name}, "spec": {"template": {"spec": spec}}})
    };
    for (options, finalizers) in [
        (Value::Null, json!(["orphan"])),
        (json!({"propagationPolicy": "Foreground"}), json!(["foregroundDeletion"])),
        (json!({"propagationPolicy": "Background"}), Value::Null),
        (json!({"orphanDependents": false}), Value::Null),
    ] {
        let name = format!("job-{}", api.replica.local_state().revision());
        let created = api.post(JOBS, job(&name)).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        let gone = api.delete(&format!("{JOBS}/{name}"), options.clone()).await;
        assert_eq!(gone.body["metadata"]["finalizers"], finalizers, "{options}: {}", gone.text);
        // A second DELETE without a policy keeps the finalizers.
        let again = api.delete(&format!("{JOBS}/{name}"), Value::Null).await;
        assert_eq!(again.body["metadata"]["finalizers"], finalizers, "{options}: {}", again.text);
    }
    let gone = api.post(MAPS, json!({"metadata": {"name": "m"}})).await;
    assert_eq!(gone.status, StatusCode::CREATED);
    assert_eq!(api.delete(&format!("{MAPS}/m"), Value::Null).await.body["status"], "Success");
}

#[tokio::test]
async fn delete_collection_works_for_every_kind() {
    let api = TestApiServer::new().await;
    for kind in ServedKindSet::builtin().all() {
        let prefix = if kind.group.is_empty() { "/api/v1".to_owned() } else { format!("/apis/{}", kind.api_version()) };
        let all = match kind.namespaced {
            true => format!("{prefix}/namespaces/default/{}", kind.plural),
            false => format!("{prefix}/{}", kind.plural),
        };
        let namespace = if kind.namespaced { json!("default") } else { Value::Null };
        for name in ["x", "y"] {
            let metadata = json!({"name": name, "namespace": namespace, "uid": format!("{}-{name}", kind.plural)});
            let put = control::object::record::put(kind, &json!({ "metadata": metadata })).expect("complete");
            let command =
                state::Command { ops: vec![state::StoreTransactionOp::put(put)], ..state::Command::default() };
            assert_eq!(api.replica.propose(command).await.expect("applied").rejection, None);
        }
        let left = || {
            let prefix = api.replica.local_state();
            prefix
                .list(resource_of(kind), None)
                .filter(|(key, object)| ["x", "y"].contains(&key.name.as_str()) && object.header.deletion_ms == 0)
                .count()
        };
        let one = api.delete(&format!("{all}?fieldSelector=metadata.name%3Dx"), Value::Null).await;
        if !kind.supports_delete_collection() {
            assert_eq!(one.status, StatusCode::METHOD_NOT_ALLOWED, "{all}");
            continue;
        }
        assert_eq!((one.status, left()), (StatusCode::OK, 1), "{all}: {}", one.text);
        assert_eq!(api.delete(&all, Value::Null).await.status, StatusCode::OK, "{all}");
        assert_eq!(left(), 0, "{all}");
    }
}
