//! Handles join requests: verifies the token, registers the Node and the member, and issues certificates. Joining is
//! idempotent.
//!
//! **Invariant:** a machine that retries with the same nonce, because the response was lost, gets the same Node UID and
//! member ID. No other machine ever gets them, and nobody does once they are removed (see `join_receipts`). One command
//! registers everything, on the condition that the token still exists.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use cloud::identity::InstanceIdentityVerifier;
use control::CloudSettings;
use jiff::Timestamp;
use parking_lot::Mutex;
use replica::Replica;
use rpc::pki::files::CaGeneration;
use rpc::pki::{ApiServerSubject, NodeSubject, PeerSubject};
use rpc::{pb, token};
use state::resource::NODES;
use state::{Command, CommandRejection, Key, Precondition, State};
use tonic::Status;

use super::join_receipts::{self, JoinId};
use super::linearizable_read;
use crate::config::{Config, api_hosts};
use crate::membership::bootstrap;
use crate::membership::join_checks::{self, nonce_fingerprint};
use crate::membership::registration::node_registration;
use crate::peers::members::Members;
use crate::peers::port_probe;
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::trust::CertificateManager;
use crate::server::request::invalid_argument;
use crate::sessions::{NodeOrigin, SessionManager};
use crate::storage::records;

/// Maximum number of attempts to register a machine when concurrent joins conflict.
const MAX_ATTEMPTS: usize = 16;

/// Admits joining machines.
pub struct Registrar {
    pub config: Arc<Config>,
    pub replica: Replica,
    pub members: Members,
    pub sessions: SessionManager,
    pub trust: Arc<CertificateManager>,
    pub keys: Arc<EncryptionKeyring>,
    /// The verifier that was last used, with its settings. All joins share its limits.
    pub instance_verifier: Mutex<Option<(CloudSettings, Arc<InstanceIdentityVerifier>)>>,
}

impl Registrar {
    /// Returns the verifier for the settings in effect, or `None` without a cloud provider that has instance identity.
    fn current_verifier(&self) -> Option<Arc<InstanceIdentityVerifier>> {
        let current = self.sessions.settings().cloud.clone()?;
        let mut last = self.instance_verifier.lock();
        if last.as_ref().is_none_or(|(used, _)| *used != current) {
            let verifier = InstanceIdentityVerifier::for_provider(&current)?;
            *last = Some((current, Arc::new(verifier)));
        }
        last.as_ref().map(|(_, verifier)| verifier.clone())
    }

    /// Validates a join request, registers the machine and issues its certificates.
    pub(super) async fn handle_join(&self, request: &pb::JoinRequest) -> Result<pb::JoinResponse, Status> {
        let state = linearizable_read(&self.replica).await?;
        let token = self.check_token(&state, request)?;
        rpc::version::check("the joining machine", request.wire_version, request.wire_needs)?;
        if token.instance_identity {
            let verifier = self.current_verifier();
            join_checks::admit_instance(verifier.as_deref(), &self.replica, &token, request, self.now()).await?;
        }
        let config = &self.config;
        if request.epoch > config.epoch {
            return Err(Status::failed_precondition(bootstrap::stale_epoch_message(config.epoch, request.epoch)));
        }
        let bundles = self.trust.bundles();
        let mut response = pb::JoinResponse {
            cluster_id: config.cluster_id.clone(),
            epoch: config.epoch,
            peer_issuer_pem: bundles.peer,
            node_issuer_pem: bundles.node,
            client_issuer_pem: bundles.client,
            api_addresses: self.members.current().into_iter().map(|member| member.api_address).collect(),
            settings: self.settings_for(request, &state),
            ..Default::default()
        };
        join_receipts::prune(&self.replica, self.now()).await?;

        for _ in 0..MAX_ATTEMPTS {
            match self.try_register(request, &mut response).await? {
                None => {
                    tracing::info!(
                        name = request.name,
                        member = response.member_id,
                        node = response.node_uid,
                        "joined"
                    );
                    return Ok(response);
                }
                Some(
                    CommandRejection::AlreadyExists(_) | CommandRejection::NotFound(_) | CommandRejection::Conflict(_),
                ) => {}
                Some(other) => return Err(Status::internal(format!("{other:?}"))),
            }
        }
        Err(Status::unavailable("other machines keep joining; try again"))
    }

    /// Makes one attempt to register the machine, and returns the rejection of its command. The identity and the
    /// certificates in `response` may be sent only if there is none.
    async fn try_register(
        &self,
        request: &pb::JoinRequest,
        response: &mut pb::JoinResponse,
    ) -> Result<Option<CommandRejection>, Status> {
        let state = self.replica.local_state();
        let token = self.check_token(&state, request)?;
        join_receipts::check_not_removed(&state, &token, request)?;
        join_checks::check_name(&state, &token, request)?;

        let mut command = Command::default();
        if request.node {
            command = self.join_node(&state, &token, request, response).await?;
        }
        let mut dead = None;
        let mut added_member = None;
        if request.master {
            dead = self.member_to_replace(&state, request).await?;
            self.check_addresses(&state, request, dead)?;
            let registration = self.join_master(&state, request, response)?;
            command.preconditions.extend(registration.preconditions);
            command.ops.extend(registration.ops);
            let is_replacement = dead.is_some() || fills_vacancy(&state, request, self.config.epoch);
            if !is_replacement && records::member(&state, response.member_id).is_none() {
                added_member = Some(response.member_id);
            }
        }
        let node_uid = if request.node { Some(response.node_uid.as_str()) } else { None };
        join_receipts::charge(&state, &token, node_uid, added_member, self.now(), &mut command)?;

        // Every check has passed before anything is removed.
        if let Some(dead) = dead {
            tracing::warn!(member = dead, name = request.replaces, "a dead master is replaced");
            self.members.remove(dead).await?;
        }
        if request.master {
            response.members = self.members.current();
        }
        if command.ops.is_empty() {
            return Ok(None);
        }

        command.preconditions.push(Precondition::exists(records::token_key(&token.id)));
        command.time_ms = self.now().as_millisecond();
        command.system = true;
        Ok(records::propose(&self.replica, command).await?.rejection)
    }

    /// Probes the addresses that a machine which is about to join has given, and the peer ports of the members.
    pub(super) async fn probe_joiner(
        &self,
        request: &pb::JoinRequest,
        source: Option<IpAddr>,
    ) -> Result<pb::CheckPeerPortResponse, Status> {
        let state = linearizable_read(&self.replica).await?;
        self.check_token(&state, request)?;
        rpc::version::check("the joining machine", request.wire_version, request.wire_needs)?;
        if !request.master_outer_address.is_empty() {
            self.propose_outer_address(&state, &request.master_outer_address)?;
        }
        if !request.tunnel_probe_address.is_empty() {
            let address: std::net::SocketAddr = request.tunnel_probe_address.parse().map_err(invalid_argument)?;
            if !request.node || !crate::membership::tunnel_probe::is_tunnel_address(address) {
                return Err(Status::permission_denied(format!(
                    "{address} is not the tunnel address of a joining node"
                )));
            }
            let tunnel_error =
                crate::membership::tunnel_probe::send(address).await.err().map(|error| error.to_string());
            let arrived = crate::membership::tunnel_probe::arrives(address).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to listen for the tunnel probes of a joining node; skipping that check");
                true
            });
            return Ok(pb::CheckPeerPortResponse {
                tunnel_error: tunnel_error.unwrap_or_default(),
                tunnel_probe_missed: !arrived,
                ..Default::default()
            });
        }
        let config = &self.config;
        // A member at the joiner's address is the one that it replaces.
        let others = self.members.current().into_iter().filter(|member| member.peer_address != request.peer_address);
        let probes = others.map(|member| async move {
            let is_reachable =
                member.id == self.members.own_id() || port_probe::connect(&member.peer_address).await.is_ok();
            is_reachable.then_some(member)
        });
        let (error, api_error, members) = tokio::join!(
            probe_master_port(request, &request.peer_address),
            probe_master_port(request, &request.api_address),
            futures::future::join_all(probes)
        );
        let own_node = state
            .get(&Key::node(config.name.as_str()))
            .and_then(|record| control::object::record::typed::<serde_json::Value>(record));
        Ok(pb::CheckPeerPortResponse {
            error,
            reachable_members: members.into_iter().flatten().collect(),
            api_error,
            tunnel_error: String::new(),
            tunnel_probe_missed: false,
            observed_address: source.map(|source| source.to_canonical().to_string()).unwrap_or_default(),
            unix_ms: self.now().as_millisecond(),
            cluster_id: config.cluster_id.clone(),
            settings: self.settings_for(request, &state),
            node_address: own_node.as_ref().map(control::network::internal_ip).unwrap_or_default().to_owned(),
        })
    }

    /// Passes on the address that a joining machine has found for this one, unless others depend on the current one.
    fn propose_outer_address(&self, state: &State, address: &str) -> Result<(), Status> {
        let address = IpAddr::V4(address.parse().map_err(invalid_argument)?);
        let has_other_nodes = state.list(NODES, None).any(|(key, _)| key.name != self.config.name.as_str());
        if has_other_nodes || self.members.current().len() > 1 {
            return Err(Status::failed_precondition("other machines use this master's address"));
        }
        self.config.proposed_address.send_replace(Some(address));
        Ok(())
    }

    /// Returns the cluster's settings by name, for a machine whose token has been checked.
    fn settings_for(&self, request: &pb::JoinRequest, state: &State) -> HashMap<String, String> {
        let cluster = crate::settings::read(state).map_or_else(|| self.config.cluster_settings.current(), Arc::new);
        let mut texts = cluster.for_nodes();
        if request.master {
            texts.extend(cluster.texts().clone());
        }
        texts.into_iter().collect()
    }

    /// Returns the cluster's time. A joining machine knows only this master, so a wrong clock must not turn it away.
    fn now(&self) -> Timestamp {
        self.trust.clocks.now()
    }

    /// Returns the stored token if it allows the request.
    fn check_token(&self, state: &State, request: &pb::JoinRequest) -> Result<records::JoinTokenRecord, Status> {
        let denied = |reason: &str| {
            let remedy = "make a new one with `hactl cluster token create`";
            Status::permission_denied(format!("{reason}; {remedy}"))
        };
        let stored = records::token(state, &request.token_id)
            .ok_or_else(|| denied("the token is unknown: it was revoked, or expired some time ago"))?;
        // The hashes are private and cover random secrets, so a constant-time comparison would gain nothing.
        if stored.hash != token::hash(&request.token_id, &request.token_secret) {
            return Err(denied("the token's secret is wrong, so it was not copied whole"));
        }
        if stored.expires <= self.now().as_second() {
            return Err(denied("the token has expired"));
        }
        // An honest machine has compared the pin already.
        let pin = self.trust.bundles().pin().map_err(|error| Status::internal(error.to_string()))?;
        if !stored.pin.is_empty() && stored.pin != pin {
            return Err(denied("the cluster has rotated its CAs since the token was created"));
        }
        let name = if request.master { &request.member_name } else { &request.name };
        if !stored.names.is_empty() && !stored.names.contains(name) {
            return Err(Status::permission_denied(format!("the cloud provider has not listed a new machine {name}")));
        }
        if !stored.names.is_empty() && !request.replaces.is_empty() {
            return Err(Status::permission_denied("a token for cloud machines cannot replace a master"));
        }
        if !request.master && !request.node {
            return Err(invalid_argument("specify the roles to join as: master, node or both"));
        }
        if (request.master && !stored.master) || (request.node && !stored.node) {
            let may = match (stored.master, stored.node) {
                (true, true) => "master and node",
                (true, false) => "master",
                _ => "node",
            };
            return Err(Status::permission_denied(format!(
                "this token admits as {may} only; `hactl cluster token create --master --node` creates one for both roles"
            )));
        }
        Ok(stored)
    }

    /// Returns the ID of the dead master that the joining machine replaces, if it is still a member. Fails if that
    /// master responds.
    async fn member_to_replace(&self, state: &State, request: &pb::JoinRequest) -> Result<Option<u64>, Status> {
        let target = request.replaces.as_str();
        if target.is_empty() {
            return Ok(None);
        }
        // All members of an earlier epoch are removed already. A restored snapshot may not know the joiner's former id,
        // or may have given it to another member.
        let is_from_earlier_epoch = (1..self.config.epoch).contains(&request.epoch);
        let matches_target =
            |id: u64, name: &str| name == target || (!is_from_earlier_epoch && id.to_string() == target);
        let members = self.members.current();
        let found: Vec<_> = members.iter().filter(|member| matches_target(member.id, &member.name)).collect();
        let member = match found.as_slice() {
            [member] => *member,
            [] if is_from_earlier_epoch => return Ok(None),
            [] if records::members(state)
                .iter()
                .any(|(id, record)| record.removed && matches_target(*id, &record.name)) =>
            {
                return Ok(None);
            }
            [] => {
                return Err(Status::not_found(format!(
                    "there is no master {target}; `hactl cluster status` shows all, `hactl cluster join --master` adds one"
                )));
            }
            _ => {
                let ids: Vec<String> = found.iter().map(|member| member.id.to_string()).collect();
                return Err(invalid_argument(format!(
                    "several masters are called {target}; give an id: {}",
                    ids.join(", ")
                )));
            }
        };
        // On a retry, the member with that name is the joining machine itself.
        let own = nonce_fingerprint(request);
        if !own.is_empty() && records::member(state, member.id).is_some_and(|record| record.joiner == own) {
            return Ok(None);
        }
        if member.id == self.members.own_id() || self.members.status(member).await.is_some() {
            return Err(Status::failed_precondition(format!(
                "master {} ({}) answers, so it is not dead: stop it first, or take it out with `hactl cluster remove {}`",
                member.name, member.api_address, member.id
            )));
        }
        Ok(Some(member.id))
    }

    /// Checks that no other member uses the joining master's addresses, ignoring the member `dead` that it replaces.
    fn check_addresses(&self, state: &State, request: &pb::JoinRequest, dead: Option<u64>) -> Result<(), Status> {
        if request.peer_address.is_empty() || request.api_address.is_empty() {
            return Err(invalid_argument("a master must advertise its API and peer addresses"));
        }
        let own = nonce_fingerprint(request);
        let members = self.members.current();
        let same = |m: &&pb::MemberInfo| m.peer_address == request.peer_address || m.api_address == request.api_address;
        let another = |m: &&pb::MemberInfo| {
            own.is_empty() || records::member(state, m.id).is_none_or(|record| record.joiner != own)
        };
        // A member that was just removed may still be in the list.
        let current = |m: &&pb::MemberInfo| Some(m.id) != dead && !records::is_removed(state, m.id);
        match members.iter().filter(same).filter(current).find(another) {
            None => Ok(()),
            Some(member) => Err(Status::already_exists(format!(
                "master {} ({}) has that address already; give another with --advertise, `hactl cluster leave` there first, or \
                 take its place with `hactl cluster replace {}` if it is dead",
                member.name, member.api_address, member.id
            ))),
        }
    }

    /// Issues the node's certificate, and returns the command that registers its Node.
    async fn join_node(
        &self,
        state: &State,
        token: &records::JoinTokenRecord,
        request: &pb::JoinRequest,
        response: &mut pb::JoinResponse,
    ) -> Result<Command, Status> {
        let join = JoinId::new(&self.config.cluster_id, request);
        let existing = state.get(&Key::node(&request.name));
        let uid = match existing {
            Some(node) if join.created(&node.header.uid) => node.header.uid.clone(),
            Some(_) => return Err(name_taken_error(&request.name)),
            None => join.new_uid(),
        };

        let mut command = Command::default();
        if existing.is_none() {
            join_checks::check_new_node(state, token, &request.name)?;
            let taint = if token.names.is_empty() { None } else { Some(control::cloud::UNINITIALIZED) };
            let origin = node_origin(state, token, request);
            command = node_registration(&self.sessions, state, &request.name, &uid, taint, origin).await?;
        }
        join_receipts::record(state, token, &join, &uid, self.now(), &mut command)?;

        let name =
            NodeSubject { cluster_id: self.config.cluster_id.clone(), name: request.name.clone(), uid: uid.clone() };
        let ttl = self.config.lifetimes().node;
        response.node_certificate_pem = self
            .trust
            .signing_cas()
            .issue_node(&request.node_csr_pem, &name, ttl, self.now().as_second())
            .map_err(invalid_argument)?;
        response.node_uid = uid;
        Ok(command)
    }

    /// Issues the master's certificates, and returns the command that registers its member ID.
    fn join_master(
        &self,
        state: &State,
        request: &pb::JoinRequest,
        response: &mut pb::JoinResponse,
    ) -> Result<Command, Status> {
        let config = &self.config;
        let record = records::RaftMemberRecord {
            name: if request.member_name.is_empty() {
                request.api_address.clone()
            } else {
                request.member_name.clone()
            },
            peer_address: request.peer_address.clone(),
            api_address: request.api_address.clone(),
            removed: false,
            joiner: nonce_fingerprint(request),
            memory_bytes: 0,
            former: None,
        };
        let now = self.now().as_second();
        let (id, command) = records::registration(state, &record, self.now());
        let peer = PeerSubject { cluster_id: config.cluster_id.clone(), epoch: config.epoch, member: id };
        let api = ApiServerSubject {
            member: id,
            hosts: api_hosts(&request.api_address, &[]),
            shared_ips: config.shared_ips(),
        };
        let issuers = self.trust.signing_cas();
        let lifetimes = &config.lifetimes();
        response.member_id = id;
        response.peer_certificate_pem =
            issuers.issue_peer(&request.peer_csr_pem, &peer, lifetimes.peer, now).map_err(invalid_argument)?;
        response.api_certificate_pem = self
            .trust
            .serving_cas()
            .issue_api(&request.api_csr_pem, &api, lifetimes.api, now)
            .map_err(invalid_argument)?;
        response.master_secrets = serde_json::to_vec(&issuers.keys_pem()).map_err(invalid_argument)?.into();
        if let Some(keys) = self.trust.other_keys(CaGeneration::Previous).map_err(invalid_argument)? {
            response.previous_secrets = serde_json::to_vec(&keys).map_err(invalid_argument)?.into();
        }
        response.data_keys = self.keys.to_json().map_err(invalid_argument)?.into();
        Ok(command)
    }
}

/// Returns whether a joining master takes a place that a removal, a restore or a recovery has left vacant.
fn fills_vacancy(state: &State, request: &pb::JoinRequest, epoch: u64) -> bool {
    // Only a former master states an epoch. A restored snapshot may be older than its join.
    if epoch > 1 && request.epoch != 0 {
        return true;
    }

    let members = records::members(state);
    let is_taken = |name: &str| members.iter().any(|(_, member)| !member.removed && member.name == name);
    members.iter().any(|(id, member)| {
        let is_target = member.name == request.replaces || id.to_string() == request.replaces;
        is_target && !is_taken(&member.name)
    })
}

/// Returns why a port of a joining master cannot be reached. The result is empty if it can, or if there is no such
/// port.
async fn probe_master_port(request: &pb::JoinRequest, address: &str) -> String {
    if !request.master || address.is_empty() {
        return String::new();
    }
    port_probe::connect(address).await.err().map(|error| error.to_string()).unwrap_or_default()
}

fn node_origin<'a>(state: &State, token: &'a records::JoinTokenRecord, request: &pb::JoinRequest) -> NodeOrigin<'a> {
    // A token for one name is how a master becomes a node.
    let is_named = !token.node_name.is_empty();
    let is_member = records::members(state).iter().any(|(_, member)| !member.removed && member.name == token.node_name);
    if request.master || (is_named && is_member) {
        NodeOrigin::Master
    } else if is_named || token.instance_identity {
        NodeOrigin::Known
    } else {
        NodeOrigin::Token(&token.id)
    }
}

fn name_taken_error(name: &str) -> Status {
    Status::already_exists(format!(
        "a node named {name} exists already and is another machine; give this one another --node-name, or, if that \
         one is lost, give it up first (`hactl cluster give-up {name}`)"
    ))
}
