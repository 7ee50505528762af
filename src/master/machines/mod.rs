//! The machines of the cluster, and the route from this master to the agent on each.
//!
//! ```text
//! this master's machine   the agent itself
//! another master          Peer.CallMachine
//! a node                  a stream of its session: here, or through Peer.CallMachine at the master that holds it
//! ```
//!
//! **Invariant:** only this module puts a `MachineRequest` into a `StreamOpen`, and it accepts one only from another
//! master. Calls use the connections for bulk data, so a transfer delays no heartbeat.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::FuturesUnordered;
use futures::{StreamExt, future};
use replica::Replica;
use rpc::machine::{FrameSender, FrameStream, MachineAgent, MachineDialer, MachineError, RemoteMachineAgent};
use rpc::pb;
use rpc::peer::TrafficClass;
use state::resource::NODES;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::config::Config;
use crate::peers::members::Members;
use crate::sessions::{SessionManager, forward_to_master};

/// Maximum number of frames buffered in each direction of a call.
const MAX_BUFFERED_FRAMES: usize = 16;

/// A machine of the cluster and its roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    /// The name of its Raft member and of its Node.
    pub name: String,
    /// Its Raft member ID, if it is a master.
    pub member_id: Option<u64>,
    /// Whether it has a Node.
    pub is_node: bool,
}

/// The client for the agents of all machines. Use it on the main runtime, not on Raft's.
#[derive(Clone)]
pub struct Machines {
    pub config: Arc<Config>,
    pub replica: Replica,
    pub members: Members,
    pub sessions: SessionManager,
    /// The main runtime. Callers may be on the Raft runtime, whose single thread must never block.
    pub runtime: Handle,
}

impl Machines {
    /// Returns all masters and nodes, sorted by name. A master and a Node with the same name are one machine.
    pub fn list(&self) -> Vec<Machine> {
        let state = self.replica.local_state();
        let node = |name: &String| (name.clone(), Machine { name: name.clone(), member_id: None, is_node: true });
        let mut machines: BTreeMap<_, _> = state.list(NODES, None).map(|(key, _)| node(&key.name)).collect();
        for pb::MemberInfo { id, name, .. } in self.members.current() {
            let is_node = machines.get(&name).is_some_and(|machine| machine.is_node);
            machines.insert(name.clone(), Machine { name, member_id: Some(id), is_node });
        }
        machines.into_values().collect()
    }

    /// Returns the agent of the machine with this name. Each of its calls finds the route anew.
    pub fn agent(&self, name: &str) -> Arc<dyn MachineAgent> {
        match &self.config.agent {
            Some(agent) if name == self.config.name => agent.clone(),
            _ => Arc::new(RemoteMachineAgent(Box::new(MachineRoute { machines: self.clone(), name: name.to_owned() }))),
        }
    }

    /// Returns the agent of this master's machine.
    pub fn local(&self) -> Arc<dyn MachineAgent> {
        self.agent(&self.config.name)
    }

    async fn call_peer(
        &self,
        member: &pb::MemberInfo,
        open: pb::StreamOpen,
    ) -> Result<(FrameSender, FrameStream), Status> {
        let (to_agent, frames) = mpsc::channel::<Result<pb::StreamFrame, Status>>(MAX_BUFFERED_FRAMES);
        let first = futures::stream::iter([pb::StreamFrame { open: Some(open), ..Default::default() }]);
        let frames = first.chain(ReceiverStream::new(frames).filter_map(|frame| future::ready(frame.ok())));
        let mut client = self.members.client(member, TrafficClass::Relay);
        Ok((to_agent, client.call_machine(frames).await?.into_inner().boxed()))
    }

    /// Serves `Peer.CallMachine` for a caller that has been authenticated as a master.
    ///
    /// # Errors
    /// `NOT_FOUND` if the call is for a node that has no session here.
    pub async fn accept_from_master(&self, mut frames: FrameStream) -> Result<FrameStream, Status> {
        let first = frames.next().await.transpose()?.and_then(|frame| frame.open);
        let Some(pb::StreamOpen { node, machine: Some(request), .. }) = first else {
            return Err(Status::invalid_argument("the first frame must call an agent"));
        };
        if node.is_empty() {
            return Ok(self.serve_locally(*request, frames));
        }
        match self.sessions.open_stream(open(node, *request)).await {
            Some(stream) => Ok(forward_to_master(stream?, frames).boxed()),
            None => Err(Status::not_found("the node has no session here")),
        }
    }

    /// Passes a request to this machine's agent, and returns its frames. Dropping them cancels the call.
    fn serve_locally(&self, request: pb::MachineRequest, input: FrameStream) -> FrameStream {
        let agent = self.config.agent.clone();
        let (output, frames) = mpsc::channel(MAX_BUFFERED_FRAMES);
        self.runtime.spawn(async move {
            let serve = rpc::machine::serve(agent.as_deref(), request, input, &output);
            tokio::select! {
                // The caller may be gone by the time of the last frame.
                last = serve => drop(output.send(last).await),
                () = output.closed() => {}
            }
        });
        ReceiverStream::new(frames).map(Ok).boxed()
    }
}

/// Opens streams to the agent of the machine `name`.
struct MachineRoute {
    machines: Machines,
    name: String,
}

impl std::fmt::Debug for MachineRoute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

#[async_trait::async_trait]
impl MachineDialer for MachineRoute {
    async fn dial(&self, request: pb::MachineRequest) -> Result<(FrameSender, FrameStream), MachineError> {
        if self.name == self.machines.config.name {
            let (to_agent, input) = mpsc::channel(MAX_BUFFERED_FRAMES);
            return Ok((to_agent, self.machines.serve_locally(request, ReceiverStream::new(input).boxed())));
        }
        let members = self.machines.members.cached();
        let Some(member) = members.iter().find(|member| member.name == self.name) else {
            return self.dial_node(&members, request).await;
        };
        self.machines
            .call_peer(member, open(String::new(), request))
            .await
            .map_err(|status| MachineError::unavailable(format!("it cannot be reached: {}", status.message())))
    }
}

impl MachineRoute {
    async fn dial_node(
        &self,
        members: &[pb::MemberInfo],
        request: pb::MachineRequest,
    ) -> Result<(FrameSender, FrameStream), MachineError> {
        let open = open(self.name.clone(), request);
        let mut failure = None;
        match self.machines.sessions.open_stream(open.clone()).await {
            Some(Ok(stream)) => return Ok((stream.down, stream.up)),
            // The node may have moved to another master.
            Some(Err(status)) => failure = Some(MachineError::unavailable(status.message())),
            None => {}
        }
        let mut calls = FuturesUnordered::new();
        for member in members.iter().filter(|member| member.id != self.machines.config.member_id) {
            calls.push(self.machines.call_peer(member, open.clone()));
        }
        while let Some(result) = calls.next().await {
            let status = match result {
                Ok(call) => return Ok(call),
                Err(status) => status,
            };
            match status.code() {
                Code::DeadlineExceeded => failure = Some(MachineError::unavailable(status.message())),
                _ => tracing::debug!(message = status.message(), "a master did not relay a call to a node's agent"),
            }
        }
        Err(failure.unwrap_or_else(|| {
            MachineError::unavailable("it is connected to no master; is the machine up, and hactl running there?")
        }))
    }
}

fn open(node: String, request: pb::MachineRequest) -> pb::StreamOpen {
    // The stream belongs to no pod, so the UID is a placeholder.
    pb::StreamOpen { node, uid: "machine".to_owned(), machine: Some(Box::new(request)), ..Default::default() }
}
