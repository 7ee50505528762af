//! Lets the machine's agent ask for a test pod and read the result. `pod::test_pod` runs it.

use rpc::pb;
use rpc::pb::pod_test::Phase;
use tokio::sync::watch;

/// Connects the code that upgrades a machine with the machine's kubelet. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct PodTester(watch::Sender<Option<pb::PodTest>>);

impl PodTester {
    /// Asks the kubelet, which need not have started yet, to run a test pod. Does nothing while one runs.
    pub fn request(&self) {
        if !is_running(self.result().as_ref()) {
            self.report(Phase::Running, String::new());
        }
    }

    /// Returns the state of the last test, or `None` if none was requested.
    pub fn result(&self) -> Option<pb::PodTest> {
        self.0.borrow().clone()
    }

    pub(crate) async fn requested(&self) {
        let mut tests = self.0.subscribe();
        tests.wait_for(|test| is_running(test.as_ref())).await.expect("this handle is a sender");
    }

    pub(crate) fn report(&self, phase: Phase, failure: String) {
        self.0.send_replace(Some(pb::PodTest { phase: phase.into(), failure }));
    }
}

fn is_running(test: Option<&pb::PodTest>) -> bool {
    test.is_some_and(|test| test.phase() == Phase::Running)
}
