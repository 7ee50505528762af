//! The deterministic state machine, `apply`, and the rules that involve more than one object.
//!
//! ```text
//!   duplicate? ────▶ well-formed? ──▶ term ──▶ preconditions ──▶ ops ──▶ history, compaction, version ──▶ outcome
//!        │                └───────────────┴────────┴─rejected─┘ earlier ops are undone                  is recorded
//!        └──▶ the original outcome
//! ```
//!
//! Each rule takes O(1) or O(log n) time through an index. An op sees the effects of earlier ops in the same command.
//!
//! **Invariant:** a rejected command changes nothing except the table of outcomes. No input causes a panic.

use std::sync::Arc;

use bytes::Bytes;

use crate::key::SharedKey;
use crate::replace::size;
use crate::{
    AppliedCommandEffects, ChangeEvent, Command, CommandOutcome, CommandRejection, Key, Precondition, PreconditionKind,
    ProposalId, PutObjectOp, RaftEntryId, Record, RecordHeader, Revision, State, StoreTransactionOp, op,
};

impl State {
    /// Applies one command of the Raft log entry `entry`. A repeated proposal ID changes nothing and returns the
    /// original outcome.
    pub fn apply(&mut self, entry: RaftEntryId, command: &Command) -> AppliedCommandEffects {
        self.applied = entry;

        let id = match proposal_id(&command.proposal) {
            Ok(id) => id,
            Err(rejection) => return self.rejected(rejection),
        };
        if let Some(id) = id
            && let Some(outcome) = self.outcome_of(id)
        {
            return effects(outcome.clone(), Vec::new());
        }

        let mut applied = match self.execute(entry, command) {
            Ok(applied) => applied,
            Err(rejection) => self.rejected(rejection),
        };
        if let Some(id) = id {
            applied.recorded_outcome = Some(self.outcomes.record(id, &applied.outcome));
        }
        applied
    }

    fn rejected(&self, rejection: CommandRejection) -> AppliedCommandEffects {
        let outcome = CommandOutcome { revision: self.revision, revisions: Vec::new(), rejection: Some(rejection) };
        effects(outcome, Vec::new())
    }

    fn execute(&mut self, entry: RaftEntryId, command: &Command) -> Result<AppliedCommandEffects, CommandRejection> {
        let ops = command.ops.iter().map(|op| validate_op(op, self.version)).collect::<Result<Vec<_>, _>>()?;
        if command.term != 0 && command.term != entry.term {
            return Err(CommandRejection::Deposed(command.term));
        }
        for precondition in &command.preconditions {
            self.check_precondition(precondition)?;
        }

        let is_system = command.term != 0 || command.system;
        let mut events = Vec::new();
        let mut revisions = Vec::with_capacity(ops.len());
        for op in &ops {
            match self.apply_op(op, is_system, &mut events) {
                Ok(revision) => revisions.push(revision),
                Err(rejection) => {
                    self.undo(&events);
                    return Err(rejection);
                }
            }
        }

        for event in &events {
            self.append_to_history(event);
        }

        let mut applied = effects(CommandOutcome { revision: self.revision, revisions, rejection: None }, events);
        for op in ops {
            match op {
                op::OpKind::Compact(compact) => self.compact(compact.revision, &mut applied),
                op::OpKind::Evict(evict) => self.evict(evict, &mut applied),
                op::OpKind::RaiseVersion(raise) => self.raise_version(raise.version),
                op::OpKind::SetQuota(quota) => self.quota = quota.bytes,
                op::OpKind::Put(_) | op::OpKind::Delete(_) => {}
            }
        }
        Ok(applied)
    }

    fn raise_version(&mut self, version: u32) {
        // The objects count for more from this version on, which must not take the headroom from a running cluster.
        let changes_measure = self.version < crate::MEMORY_QUOTA_VERSION && version >= crate::MEMORY_QUOTA_VERSION;
        if changes_measure && self.quota != 0 {
            self.quota = self.quota.max(self.memory_bytes);
        }
        self.version = self.version.max(version);
    }

    fn check_precondition(&self, precondition: &Precondition) -> Result<(), CommandRejection> {
        let key = &precondition.key;
        let record = || self.get(key).ok_or_else(|| CommandRejection::NotFound(key.clone()));
        let holds = match &precondition.condition {
            Some(PreconditionKind::Absent(_)) if self.get(key).is_some() => {
                return Err(CommandRejection::AlreadyExists(key.clone()));
            }
            Some(PreconditionKind::Absent(_)) => true,
            Some(PreconditionKind::Exists(_)) => record().map(|_| true)?,
            Some(PreconditionKind::Revision(revision)) => record()?.revision == *revision,
            Some(PreconditionKind::Uid(uid)) => record()?.header.uid == *uid,
            None => return Err(CommandRejection::Invalid(format!("an unknown condition on {key}"))),
        };
        if holds { Ok(()) } else { Err(CommandRejection::Conflict(key.clone())) }
    }

    /// Applies one op to the objects. Returns the new revision, or the current revision of the object (0 if absent) if
    /// nothing changed.
    fn apply_op(
        &mut self,
        op: &op::OpKind,
        is_system: bool,
        events: &mut Vec<Arc<ChangeEvent>>,
    ) -> Result<Revision, CommandRejection> {
        let (key, new) = match op {
            op::OpKind::Put(put) => {
                let (key, old) = self.get_entry(&put.key).unzip();
                if let Some(old) = old
                    && is_same(old, put)
                {
                    return Ok(old.revision);
                }

                self.check_put(put, old.map(|old| &old.header))?;
                let revision = self.revision + 1;
                let new = build_record(put, old.map_or(revision, |old| old.created), revision);
                self.check_store_quota(&put.key, old, &new, is_system)?;
                (key.cloned().unwrap_or_else(|| SharedKey::new(put.key.clone())), Some(Arc::new(new)))
            }
            op::OpKind::Delete(key) => match self.get_entry(key) {
                Some((key, _)) => (key.clone(), None),
                None => return Ok(0),
            },
            op::OpKind::Compact(_) | op::OpKind::Evict(_) | op::OpKind::RaiseVersion(_) | op::OpKind::SetQuota(_) => {
                return Ok(self.revision);
            }
        };

        self.revision += 1;
        let old = self.replace(&key, new.clone());
        events.push(Arc::new(ChangeEvent { revision: self.revision, key: Key::clone(&key), old, new }));
        Ok(self.revision)
    }

    fn undo(&mut self, events: &[Arc<ChangeEvent>]) {
        for event in events.iter().rev() {
            self.replace(&SharedKey::new(event.key.clone()), event.old.clone());
        }
        self.revision -= events.len() as u64;
    }

    /// Checks the cross-object rules for a put before it is stored.
    fn check_put(&self, put: &PutObjectOp, old: Option<&RecordHeader>) -> Result<(), CommandRejection> {
        if old.is_none() {
            self.check_namespace_active(&put.key)?;
        }
        self.check_allocations(&put.key, old, &put.header)?;
        check_binding(&put.key, old.map_or("", |old| old.node.as_str()), &put.header.node)?;
        match self.quotas.exceeded_by(&put.key, old, &put.header, false) {
            Some(exceeded) => Err(CommandRejection::QuotaExceeded(exceeded)),
            None => Ok(()),
        }
    }

    /// Enforces the store's byte quota. Users cannot create objects beyond the quota. They may grow them into half of
    /// the headroom, and terminating ones into all of it. System writes have as much again for themselves. Writes that
    /// shrink an object or start its deletion are always accepted, and so are system writes to a terminating object.
    fn check_store_quota(
        &self,
        key: &Key,
        old: Option<&Arc<Record>>,
        new: &Record,
        is_system: bool,
    ) -> Result<(), CommandRejection> {
        let counts_memory = self.version >= crate::MEMORY_QUOTA_VERSION;
        let is_terminating = new.header.deletion_ms != 0;
        let starts_deletion = is_terminating && old.is_none_or(|old| old.header.deletion_ms == 0);
        if self.quota == 0 || starts_deletion || (is_terminating && (is_system || !counts_memory)) {
            return Ok(());
        }

        let measure = |record: &Record| if counts_memory { record.memory_bytes(key) } else { size(record) };
        let used = if counts_memory { self.memory_bytes } else { self.bytes };
        let before = old.map_or(0, |old| measure(old));
        let after = measure(new);
        let headroom = self.quota / HEADROOM_DIVISOR;
        let beyond_quota = if is_system && counts_memory {
            2 * headroom
        } else if is_system || is_terminating {
            headroom
        } else if old.is_some() {
            headroom / 2
        } else {
            0
        };

        let limit = self.quota.saturating_add(beyond_quota);
        let projected_bytes = used - before + after;
        if after <= before || projected_bytes <= limit {
            return Ok(());
        }
        Err(CommandRejection::StoreFull(format!(
            "the store is full: with {key} its objects would take {projected_bytes} bytes of {} (setting store-quota); \
             delete objects, which is always possible, or raise the setting",
            self.quota
        )))
    }

    /// Checks that a new object's namespace exists and is not terminating.
    fn check_namespace_active(&self, key: &Key) -> Result<(), CommandRejection> {
        if key.namespace.is_empty() {
            return Ok(());
        }

        let namespace = Key::namespace(key.namespace.as_str());
        match self.get(&namespace) {
            None => Err(CommandRejection::NamespaceMissing(namespace)),
            Some(record) if record.header.deletion_ms != 0 => Err(CommandRejection::NamespaceTerminating(namespace)),
            Some(_) => Ok(()),
        }
    }

    /// Checks that no other object holds the header's UID or any of its allocations.
    fn check_allocations(
        &self,
        key: &Key,
        old: Option<&RecordHeader>,
        header: &RecordHeader,
    ) -> Result<(), CommandRejection> {
        if old.is_some_and(|old| old.uid == header.uid && old.allocations == header.allocations) {
            return Ok(());
        }

        let other = |holder: Option<&Key>| holder.filter(|holder| *holder != key).cloned();
        for claim in &header.allocations {
            if let Some(holder) = other(self.allocation_holder(claim)) {
                return Err(CommandRejection::AlreadyAllocated(format!("{claim} held by {holder}")));
            }
        }
        match other(self.by_uid(&header.uid)) {
            Some(holder) => Err(CommandRejection::AlreadyAllocated(format!("uid/{} held by {holder}", header.uid))),
            None => Ok(()),
        }
    }
}

fn effects(outcome: CommandOutcome, events: Vec<Arc<ChangeEvent>>) -> AppliedCommandEffects {
    AppliedCommandEffects { outcome, events, ..AppliedCommandEffects::default() }
}

/// Checks that a pod is bound only once and is never moved. Its node need not exist yet.
fn check_binding(key: &Key, old: &str, new: &str) -> Result<(), CommandRejection> {
    if old.is_empty() || old == new {
        return Ok(());
    }
    Err(CommandRejection::InvalidBinding(format!("{key} is already assigned to node {old:?}")))
}

fn proposal_id(bytes: &Bytes) -> Result<Option<ProposalId>, CommandRejection> {
    match <[u8; 16]>::try_from(bytes.as_ref()) {
        Ok(id) => Ok(Some(ProposalId::from_be_bytes(id))),
        Err(_) if bytes.is_empty() => Ok(None),
        Err(_) => Err(CommandRejection::Invalid(format!("a proposal id of {} bytes", bytes.len()))),
    }
}

/// The headroom is `quota / HEADROOM_DIVISOR` bytes beyond the quota, so that a full cluster can keep running.
const HEADROOM_DIVISOR: u64 = 16;

/// Validates an op for the state version `version` without reading any object, and returns its kind.
fn validate_op(op: &StoreTransactionOp, version: u32) -> Result<&op::OpKind, CommandRejection> {
    let unknown = || CommandRejection::Invalid("an unknown operation".into());
    let kind = op.kind.as_ref().ok_or_else(unknown)?;
    if matches!(kind, op::OpKind::Evict(_)) && version < crate::EVICTION_VERSION {
        return Err(unknown());
    }
    if let op::OpKind::Put(put) = kind {
        validate_key(&put.key)?;
        if put.split as usize > put.body.len() {
            return Err(CommandRejection::Invalid(format!("{} is split behind its end", put.key)));
        }
    }
    Ok(kind)
}

/// Validates that a key has a resource and a name and no zero byte, which separates its parts in storage.
fn validate_key(key: &Key) -> Result<(), CommandRejection> {
    let parts = [&key.group, &key.resource, &key.namespace, &key.name];
    if key.resource.is_empty() || key.name.is_empty() || parts.iter().any(|part| part.contains('\0')) {
        return Err(CommandRejection::Invalid(format!("{:?} cannot be a key", key.to_string())));
    }
    Ok(())
}

fn is_same(record: &Record, put: &PutObjectOp) -> bool {
    record.header == put.header
        && record.body == put.body
        && record.split == put.split
        && record.managed_fields == put.managed_fields
}

/// Builds the record for a put. The bytes are copied, so that a small object does not keep its whole log entry in
/// memory.
fn build_record(put: &PutObjectOp, created: Revision, revision: Revision) -> Record {
    Record {
        header: put.header.clone(),
        body: Bytes::copy_from_slice(&put.body),
        split: put.split,
        managed_fields: Bytes::copy_from_slice(&put.managed_fields),
        created,
        revision,
    }
}
