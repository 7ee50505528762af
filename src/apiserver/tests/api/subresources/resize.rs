//! `pods/resize`, as `kubectl patch --subresource=resize` uses it.

use crate::*;

#[tokio::test]
async fn only_cpu_and_memory_are_written() {
    let api = TestApiServer::new().await;
    let container = json!({"name": "c", "image": "i:1", "resources": {"requests": {"cpu": "100m"}}});
    let created = api.post(PODS, json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}})).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let path = format!("{PODS}/p/resize");
    let patch = |resources: Value| {
        let container = json!({"name": "c", "image": "other:1", "resources": resources});
        json!({"metadata": {"labels": {"not": "here"}}, "spec": {"containers": [container]}})
    };
    let resized = api.patch(&path, "strategic-merge-patch+json", patch(json!({"requests": {"cpu": "200m"}}))).await;
    assert_eq!(resized.status, StatusCode::OK, "{}", resized.text);
    let container = &resized.body["spec"]["containers"][0];
    assert_eq!((&container["resources"]["requests"]["cpu"], &container["image"]), (&json!("200m"), &json!("i:1")));
    assert_eq!(resized.body["metadata"]["generation"], 2);
    assert!(resized.body["metadata"].get("labels").is_none(), "{}", resized.text);
    assert_eq!(api.get(&path).await.body["spec"], resized.body["spec"]);

    let whole = format!("{PODS}/p");
    let cpu = json!({"requests": {"cpu": "300m"}});
    for (path, resources, message) in [
        (&path, json!({"requests": {"cpu": null}}), "resource requests cannot be removed"),
        (
            &path,
            json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1Gi"}}),
            "Pod QOS Class",
        ),
        (&whole, cpu, "pod updates may not change fields other than"),
    ] {
        let rejected = api.patch(path, "strategic-merge-patch+json", patch(resources)).await;
        assert_eq!(rejected.status, StatusCode::UNPROCESSABLE_ENTITY, "{}", rejected.text);
        assert!(rejected.text.contains(message), "{}", rejected.text);
    }
}
