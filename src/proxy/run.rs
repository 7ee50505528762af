//! Builds the components of the node proxy, connects them and starts them.
//!
//! **Invariant:** each watch channel between the components has one writer, which gets its sender. The node ports
//! have one for each IP family.

use std::sync::Arc;
use std::time::Duration;

use base::task::{Tasks, blocking};
use futures::future::BoxFuture;
use objects::ip::PerFamily;
use rpc::link::ProxyLink;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use crate::dataplane::protocol::DataplaneHandoverState;
use crate::dataplane::supervisor::{self, DataplaneSupervisor};
use crate::dataplane::systemd;
use crate::dns::DnsCounters;
use crate::feed::checkpoint::FeedCheckpoint;
use crate::host::HostNetwork;
use crate::problems::ProxyProblemReporter;
use crate::reachability::Observations;
use crate::traffic::IngressTrafficCounters;
use crate::{Config, Error, feed, health, routes, sync, traffic};

/// How long the shutdown waits for the tasks, which stop at their next `await`.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the shutdown waits for the last checkpoint, whose disk may hang.
const SAVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the node proxy until `shutdown`. Failures to configure the host are reported through `link` and retried.
///
/// # Errors
/// Fails if the data directory cannot be used, or the dataplane's supervisor ends.
pub fn run(config: Config, link: Arc<ProxyLink>, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    // This must happen before the caller starts roles that spawn child processes.
    let stored_sockets = systemd::take_stored_listeners();
    let has_stored_sockets = stored_sockets.is_some();
    link.dataplane.send_modify(|health| health.is_pending = true);

    Box::pin(async move {
        systemd::warn_if_store_is_missing();
        let data_dir = config.data_dir.clone();
        let checkpoint = blocking(move || FeedCheckpoint::open(&data_dir)).await?;

        let reader = checkpoint.clone();
        let loading = blocking(move || reader.load());
        let (attached, saved_view) = tokio::join!(DataplaneSupervisor::attach(&config, stored_sockets), loading);
        let (supervisor, handover) = attached.map_err(Error::context("failed to look for the dataplane"))?;

        // Stored sockets without a running dataplane mean that both `hactl run` and the dataplane were killed. The
        // kernel's rules still work, and may be newer than the checkpoint.
        let wait_for_feed = has_stored_sockets && handover.is_none();
        let mut state = handover.unwrap_or_default();
        state.view = saved_view.or_newer(state.view);

        let components = Components::connect(config, &link, state);
        let view = components.feed.view.subscribe();
        let mut tasks = Tasks::new(&shutdown, &link.problems);
        components.start(&tasks, supervisor, checkpoint.clone(), wait_for_feed);
        link.started.cancel();

        let result = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            failure = tasks.failed() => Err(failure.into()),
        };

        tasks.shut_down(STOP_TIMEOUT).await;
        let last_view = view.borrow().clone();
        if tokio::time::timeout(SAVE_TIMEOUT, checkpoint.save(last_view)).await.is_err() {
            tracing::error!("timed out writing the network feed checkpoint");
        }
        result
    })
}

/// The components that run in `hactl run`. DNS, Ingress and floating addresses run in the dataplane process.
struct Components {
    feed: feed::Follower,
    dataplane: supervisor::Channels,
    host: HostNetwork,
}

impl Components {
    /// Creates the channels, which continue from `state`, and gives each component its ends.
    fn connect(config: Config, link: &Arc<ProxyLink>, state: DataplaneHandoverState) -> Self {
        let (view_sender, view) = watch::channel(state.view);
        let (node_ports_sender, node_ports) = watch::channel(state.node_ports);
        let (floating_sender, floating) = watch::channel(state.floating);
        let (suspects_sender, suspects) = watch::channel(state.suspects);
        let (observations_sender, observations) = watch::channel(Observations::default());
        let (is_current_sender, feed_is_current) = watch::channel(false);
        let (listening_sender, listening) = watch::channel(PerFamily::default());
        let (wireguard_key_sender, wireguard_key) = watch::channel(String::new());
        let (traffic_sender, traffic) = watch::channel(None);
        let (bytes_are_read_sender, bytes_are_read) = watch::channel(false);
        let (counts_bytes_sender, counts_bytes) = watch::channel(false);

        let (problems, queued_problems) = ProxyProblemReporter::new();
        let requests = Arc::new(IngressTrafficCounters::default());
        let dns = Arc::new(DnsCounters::default());

        let feed = feed::Follower {
            link: link.clone(),
            view: view_sender,
            is_current: is_current_sender,
            bytes_are_read: bytes_are_read_sender,
            traffic,
            wireguard_key,
            problems: Arc::new(Mutex::new(queued_problems)),
            hollow: None,
        };

        let dataplane = supervisor::Channels {
            node: config.node_name.clone(),
            link: link.clone(),
            view: view.clone(),
            feed_is_current: feed_is_current.clone(),
            node_ports,
            floating: floating_sender,
            suspects: suspects_sender,
            observations: observations_sender,
            listening: listening_sender,
            requests: requests.clone(),
            dns: dns.clone(),
            problems: problems.clone(),
        };

        let host = HostNetwork {
            config,
            link: link.clone(),
            view: view.clone(),
            feed_is_current,
            listening,
            rules: sync::Channels {
                link: link.clone(),
                view: view.clone(),
                floating,
                counts_bytes,
                suspects,
                node_ports: node_ports_sender,
                problems: problems.clone(),
            },
            routes: routes::Channels {
                view: view.clone(),
                wireguard_key: wireguard_key_sender,
                link: link.clone(),
                problems,
            },
            traffic: traffic::Channels {
                link: link.clone(),
                view: view.clone(),
                requests,
                bytes_are_read,
                counts_bytes: counts_bytes_sender,
                traffic: traffic_sender,
            },
            health: health::Channels { link: link.clone(), view, observations, dns },
        };

        Self { feed, dataplane, host }
    }

    fn start(self, tasks: &Tasks, supervisor: DataplaneSupervisor, checkpoint: FeedCheckpoint, wait_for_feed: bool) {
        let Self { feed, dataplane, host } = self;

        let view = feed.view.subscribe();
        tasks.restarting("proxy-feed", move || feed.clone().run());
        tasks.restarting("proxy-checkpoint", move || checkpoint.clone().run(view.clone()));

        let config = host.config.clone();
        let view = host.view.clone();
        let problems = host.rules.problems.clone();
        tasks.restarting("proxy-underlay", move || sync::underlay::run(config.clone(), view.clone(), problems.clone()));

        let stop = tasks.stop_token();
        tasks.restarting("proxy-host-network", move || host.clone().run(wait_for_feed, stop.clone()));

        // The supervisor owns the listening sockets, so it cannot restart. The dataplane outlives this process.
        tasks.essential("proxy-dataplane", async move {
            // Lookups wait in the sockets meanwhile. The checkpoint would deny that the newest Services exist.
            if wait_for_feed {
                feed::catch_up(dataplane.feed_is_current.clone()).await;
            }
            supervisor.run(dataplane).await;
        });
    }
}
