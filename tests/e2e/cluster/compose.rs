//! Tests `docker-compose.yml` on a simulated machine, where two nodes share one Docker Engine as in `hactl local`.

use std::collections::BTreeSet;

use crate::fixtures::machine::{TestMachine, new_lab};
use crate::support::{HACTL, eventually, eventually_promptly, run};

#[test]
fn compose_starts_a_cluster_whose_services_outlive_a_node() {
    let lab = new_lab();
    let machine = TestMachine::new(&lab, "c", 2);
    let engine = machine.docker_host();
    let data = machine.data_dir().display().to_string();
    let compose = run("sh", &["-c", "docker compose version >&2 && echo docker compose || echo docker-compose"]);
    // Repeated commands use Docker directly, because Compose is slow to start.
    let sh = |script: &str| {
        let begin = format!(
            "cd {}; export DOCKER_HOST={engine} HACTL_SOCKET={} HACTL_NODES={data}
             master() {{ docker ps -aq --filter label=com.docker.compose.service=master-1; }}
             compose='{compose}'
             hactl() {{ docker exec $(master) hactl \"$@\"; }}",
            env!("CARGO_MANIFEST_DIR"),
            engine.trim_start_matches("unix://"),
        );
        run("sh", &["-ec", &format!("{begin}\n{script}")])
    };
    sh(&format!(
        "mkdir {data}; mount --bind --make-shared {data} {data}; sh deploy/image {HACTL} | docker import - hactl; $compose up -d"
    ));
    eventually("all have joined", || {
        let output = sh("hactl cluster status 2>&1 || true; hactl get nodes 2>&1 || true");
        if output.matches("follower").count() == 2
            && output.matches("<none>").count() == 2
            && output.contains("Nothing is wrong")
        {
            return Ok(());
        }
        Err(output + &sh("for id in $(docker ps -aq); do docker logs --tail 5 $id 2>&1 || true; done"))
    });
    sh("$compose exec -T master-1 hactl apply -f - <deploy/sample.yaml");
    let address = sh("hactl get service sample | awk 'END { print $3 }'");
    let urls = format!(" http://{address}").repeat(30);
    let curl = format!("curl -fsS --fail-early --max-time 5 -H 'Connection: close' -w '|' {urls}");
    let all_four_answer = || -> Result<BTreeSet<String>, String> {
        let output = machine.sh(&curl).map_err(|error| format!("{error:#}"))?;
        let pages: BTreeSet<String> = output.split_terminator('|').map(str::to_owned).collect();
        if pages.len() == 4 { Ok(pages) } else { Err(format!("{pages:?}")) }
    };
    let before = eventually("the Service answers", all_four_answer);
    sh("$compose kill node-2");
    eventually_promptly("the node is not Ready", || {
        sh("hactl get node node-2").contains("NotReady").then_some(()).ok_or("Ready")
    });
    assert_eq!(eventually_promptly("its pods still answer", all_four_answer), before);
    sh(r#"for pod in $(hactl get pods -o wide | awk '/ node-2 / { print $1 }'); do
            docker rm -f $(docker ps -q --filter "label=hactl.io/pod-name=$pod")
          done"#);
    eventually("new pods answer", || {
        all_four_answer().and_then(|now| if now == before { Err("the old".to_owned()) } else { Ok(()) })
    });
}
