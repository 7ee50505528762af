//! Tests that the network follows the cluster's settings while all machines keep running.

use super::Fixture;
use super::lab::http_get;
use crate::support::{HACTL, eventually};

pub fn take_effect_and_leave_assigned_addresses(Fixture { lab, router, .. }: &Fixture) {
    let dir = &lab.dir;
    // The usual kubeconfig names the address that changes.
    let set = |values: &str| {
        lab.sh("m1", &format!("env -u KUBECONFIG {HACTL} settings set --no-wait --data-dir {dir}/m1/data {values}"));
    };
    let wait_for_api = |address: &str| {
        let command = format!("get service trio --request-timeout=2s --server=https://{address}:6443");
        eventually("the API has the address, and a certificate for it", || lab.kubectl.try_run(&command, &[]));
    };

    set("virtual-ip=192.0.2.29 load-balancer-pool=192.0.2.28 ingress-access-log=on");
    wait_for_api("192.0.2.29");
    eventually("the old address is released", || router.connect("192.0.2.9:6443").err().ok_or("it accepts"));
    eventually("the Ingress keeps its address, and logs requests", || {
        let response = http_get(router.connect("192.0.2.10:80"), "logged.example");
        let found = lab.sh("router", &format!("grep -s logged.example {dir}/w*/data/proxy/access.log || true"));
        if found.is_empty() { Err(format!("{response:?}")) } else { Ok(()) }
    });

    set("virtual-ip=192.0.2.9 load-balancer-pool=192.0.2.10-20 ingress-access-log=off");
    wait_for_api("192.0.2.9");
}
