//! The current Raft members and their addresses, published to nodes, joining machines and the leader's controllers.

use consensus::{RaftMember, RaftMemberHandle};
use rpc::pb::MemberInfo;
use tokio::sync::watch;

/// The addresses of the current masters. Clones are cheap and share the same list.
#[derive(Clone)]
pub struct MasterAddresses {
    members: watch::Sender<Vec<MemberInfo>>,
    api: watch::Sender<Vec<String>>,
}

impl MasterAddresses {
    /// Creates the list from the initial members.
    pub fn new(members: Vec<MemberInfo>) -> Self {
        let addresses = Self { members: watch::Sender::default(), api: watch::Sender::default() };
        addresses.set(members);
        addresses
    }

    /// Replaces the member list and notifies watchers if it changed. An empty list, which means that consensus has not
    /// started, is ignored.
    pub fn set(&self, mut current: Vec<MemberInfo>) {
        if current.is_empty() {
            return;
        }
        current.sort_by_key(|member| member.id);
        let api: Vec<String> = current.iter().map(|member| member.api_address.clone()).collect();
        fn replace<T: PartialEq>(known: &mut T, current: T) -> bool {
            let differs = *known != current;
            *known = current;
            differs
        }
        self.members.send_if_modified(|known| replace(known, current));
        self.api.send_if_modified(|known| replace(known, api));
    }

    /// Returns the current members, sorted by ID.
    pub fn members(&self) -> Vec<MemberInfo> {
        self.members.borrow().clone()
    }

    /// Returns the member with the given ID, if there is one.
    pub fn member(&self, id: Option<u64>) -> Option<MemberInfo> {
        self.members.borrow().iter().find(|member| Some(member.id) == id).cloned()
    }

    /// Returns the API address (`host:port`) of every master.
    pub fn api(&self) -> Vec<String> {
        self.api.borrow().clone()
    }

    /// Subscribes to changes of the masters' API addresses.
    pub fn watch_api(&self) -> watch::Receiver<Vec<String>> {
        self.api.subscribe()
    }
}

/// Returns the current Raft members as protobuf messages.
pub fn raft_members(consensus: &RaftMemberHandle) -> Vec<MemberInfo> {
    consensus.members().iter().map(|state| member_to_proto(&state.member)).collect()
}

/// Converts a Raft member to its protobuf message.
pub fn member_to_proto(member: &RaftMember) -> MemberInfo {
    MemberInfo {
        id: member.id,
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        api_address: member.api_address.clone(),
    }
}

/// Converts a protobuf message to a Raft member.
pub fn member_from_proto(info: MemberInfo) -> RaftMember {
    RaftMember { id: info.id, name: info.name, peer_address: info.peer_address, api_address: info.api_address }
}
