//! Turns the messages of `Listen` into *steps*: the changes between two consistent points. Pure.
//!
//! The listener has an *index*: the update time of each document at the last consistent point. With it, it finds what
//! the stream does not say:
//! - After `RESET`, the service sends everything again. A document that it leaves out was deleted.
//! - A resumed stream may omit deletes, and sends a count instead. If that differs, the listener starts over.
//! - A scan may copy a document that lives only between two consistent points. The listener then deletes it.
//!
//! One lost message would make such an inference delete a living document. Google's emulator does end a round early if
//! a write meets a new stream. So the caller first checks the *doubts* of a [`ListenConsistentPoint`].

use std::collections::{BTreeMap, HashMap};

use driftless_core::model::UnixMicros;

use crate::api::listen_response::ResponseType;
use crate::api::target_change::TargetChangeType;
use crate::api::{Document, TargetChange};
use crate::row_body::{CollectionDocumentKind, id_of, micros};

/// The id of the target that selects the documents. All others only ask for a consistent point.
pub(crate) const TARGET: i32 = 1;
/// About how many bytes a document takes in the index or in a step, without its body.
pub(crate) const ENTRY_BYTES: usize = 200;

/// What has happened to a document.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum DocumentUpdate {
    Put {
        updated: UnixMicros,
        body: DocumentBody,
    },
    Delete,
}

impl DocumentUpdate {
    pub(crate) fn updated(&self) -> Option<UnixMicros> {
        if let Self::Put { updated, .. } = self {
            Some(*updated)
        } else {
            None
        }
    }
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum DocumentBody {
    Held(Vec<u8>),
    /// There was no room for it. Read the document at the time of its step.
    Dropped,
    /// The document is no row of this side.
    Foreign,
}

/// The changes up to a consistent point, by the ids of their documents.
pub(crate) struct ConsistentChangeSet {
    pub(crate) time: UnixMicros,
    pub(crate) changes: Vec<(String, DocumentUpdate)>,
    pub(crate) bytes: usize,
}

/// A consistent point that the stream has announced.
pub(crate) struct ListenConsistentPoint {
    pub(crate) time: UnixMicros,
    token: Vec<u8>,
    /// What a read at `time` must find, by id: no row if a delete was only inferred, or the update time of a version
    /// that is older than the one in the index.
    pub(crate) doubts: BTreeMap<String, Option<UnixMicros>>,
}

/// What the caller must do after a message.
pub(crate) enum ListenerAction {
    Wait,
    /// Read the doubted documents. If they agree, call [`ListenStateMachine::step`]. Otherwise, call
    /// [`ListenStateMachine::forget_token`] and open a new stream.
    Confirm(ListenConsistentPoint),
    /// Open a new stream.
    StartOver,
    /// The service has removed the target, with this gRPC code.
    Removed(i32),
}

pub(crate) struct ListenStateMachine {
    contents: CollectionDocumentKind,
    /// Bytes of bodies that a step may hold.
    room: usize,
    /// For each id, the update time, and the last round in which the service has sent it.
    index: HashMap<String, (UnixMicros, u64)>,
    /// Counts the times that the service has begun to send everything.
    round: u64,
    /// Whether that has happened since the last consistent point.
    is_reset: bool,
    is_current: bool,
    pending: BTreeMap<String, DocumentUpdate>,
    held: usize,
    /// Documents that a scan has read in a version which the index lacks, with the time of the last such read.
    reads: HashMap<String, UnixMicros>,
    /// The last consistent point, and the token that resumes there.
    reached: Option<UnixMicros>,
    token: Option<Vec<u8>>,
}

impl ListenStateMachine {
    pub(crate) fn new(contents: CollectionDocumentKind, room: usize) -> Self {
        let (index, pending, reads, reached, token) = Default::default();
        Self {
            contents,
            room,
            index,
            round: 0,
            is_reset: false,
            is_current: false,
            pending,
            held: 0,
            reads,
            reached,
            token,
        }
    }

    /// Returns about how much memory the ids take.
    pub(crate) fn bytes(&self) -> usize {
        self.index.len().max(self.pending.len()) * ENTRY_BYTES
    }

    /// Notes that a new stream begins. Returns the token that it must present, if any.
    pub(crate) fn connect(&mut self) -> Option<Vec<u8>> {
        self.pending = BTreeMap::new();
        self.held = 0;
        self.is_current = false;
        if self.token.is_none() {
            self.round += 1;
            self.is_reset = true;
        }
        self.token.clone()
    }

    /// Makes the next stream send everything.
    pub(crate) fn forget_token(&mut self) {
        self.token = None;
    }

    /// Notes that a snapshot or a repair has read `document` at this time.
    pub(crate) fn note_read(&mut self, document: &Document, at: UnixMicros) {
        let id = id_of(&document.name);
        if self.index.get(id).map(|(updated, _)| *updated) != document.update_time.map(micros) {
            self.reads
                .entry(id.to_owned())
                .and_modify(|last| *last = at.max(*last))
                .or_insert(at);
        }
    }

    pub(crate) fn take(&mut self, message: ResponseType) -> ListenerAction {
        let (name, removed_from) = match message {
            ResponseType::TargetChange(change) => return self.target_changed(change),
            ResponseType::Filter(filter)
                if filter.target_id == TARGET && filter.count.try_into() != Ok(self.count()) =>
            {
                self.forget_token();
                return ListenerAction::StartOver;
            }
            ResponseType::Filter(_) => return ListenerAction::Wait,
            ResponseType::DocumentChange(change) => match change.document {
                Some(document) if change.target_ids.contains(&TARGET) => return self.put(document),
                Some(document) => (document.name, change.removed_target_ids),
                None => return ListenerAction::StartOver,
            },
            ResponseType::DocumentDelete(change) => (change.document, change.removed_target_ids),
            ResponseType::DocumentRemove(change) => (change.document, change.removed_target_ids),
        };
        if removed_from.contains(&TARGET) {
            self.pending
                .insert(id_of(&name).to_owned(), DocumentUpdate::Delete);
        }
        ListenerAction::Wait
    }

    fn put(&mut self, document: Document) -> ListenerAction {
        let (id, Some(updated)) = (
            id_of(&document.name).to_owned(),
            document.update_time.map(micros),
        ) else {
            return ListenerAction::StartOver;
        };
        if let Some((_, round)) = self
            .index
            .get_mut(&id)
            .filter(|(known, _)| *known == updated)
        {
            *round = self.round;
            self.pending.remove(&id);
            return ListenerAction::Wait;
        }
        let body = match self.contents.row(document) {
            None => DocumentBody::Foreign,
            Some((_, body)) if self.held + body.len() > self.room => DocumentBody::Dropped,
            Some((_, body)) => {
                self.held += body.len();
                DocumentBody::Held(body)
            }
        };
        self.pending
            .insert(id, DocumentUpdate::Put { updated, body });
        ListenerAction::Wait
    }

    /// Returns how many documents the stream has announced.
    fn count(&self) -> usize {
        let kept = self
            .index
            .iter()
            .filter(|(id, (_, round))| *round == self.round && !self.pending.contains_key(*id));
        kept.count()
            + self
                .pending
                .values()
                .filter(|change| **change != DocumentUpdate::Delete)
                .count()
    }

    fn target_changed(&mut self, change: TargetChange) -> ListenerAction {
        let is_global = change.target_ids.is_empty();
        if !is_global && !change.target_ids.contains(&TARGET) {
            return ListenerAction::Wait;
        }
        match (change.target_change_type(), change.read_time.map(micros)) {
            (TargetChangeType::Remove, _) => {
                self.forget_token();
                return ListenerAction::Removed(change.cause.unwrap_or_default().code);
            }
            (TargetChangeType::Reset, _) => {
                self.forget_token();
                self.connect();
            }
            (TargetChangeType::Current, _) => self.is_current = true,
            // A new stream may begin at a time that an earlier one has passed.
            (TargetChangeType::NoChange, Some(time))
                if is_global && self.is_current && self.reached < Some(time) =>
            {
                return ListenerAction::Confirm(ListenConsistentPoint {
                    time,
                    token: change.resume_token,
                    doubts: self.doubts(time),
                });
            }
            _ => {}
        }
        ListenerAction::Wait
    }

    fn doubts(&self, time: UnixMicros) -> BTreeMap<String, Option<UnixMicros>> {
        let updated = |id: &String| self.pending.get(id).and_then(DocumentUpdate::updated);
        let older = self.pending.keys().filter(|id| {
            updated(id)
                .zip(self.index.get(*id))
                .is_some_and(|(new, old)| new < old.0)
        });
        let omitted = self.is_reset.then_some(&self.index).into_iter().flatten();
        let omitted = omitted
            .filter(|(id, (_, round))| *round != self.round && !self.pending.contains_key(*id));
        let unknown = self.reads.iter().filter(|(id, at)| {
            **at <= time && !self.index.contains_key(*id) && updated(id).is_none()
        });
        let all = older
            .chain(omitted.map(|(id, _)| id))
            .chain(unknown.map(|(id, _)| id));
        all.map(|id| (id.clone(), updated(id))).collect()
    }

    /// Moves to a point that was confirmed. No message may be taken between the point and this call.
    pub(crate) fn step(
        &mut self,
        ListenConsistentPoint {
            time,
            token,
            doubts,
        }: ListenConsistentPoint,
    ) -> ConsistentChangeSet {
        self.reached = Some(time);
        self.token = Some(token).filter(|token| !token.is_empty());
        self.is_reset = false;
        let mut changes = std::mem::take(&mut self.pending);
        changes.retain(|id, change| match change {
            DocumentUpdate::Put { updated, .. } => {
                self.index.insert(id.clone(), (*updated, self.round));
                true
            }
            DocumentUpdate::Delete => self.index.remove(id).is_some(),
        });
        for (id, _) in doubts.into_iter().filter(|(_, updated)| updated.is_none()) {
            self.index.remove(&id);
            changes.insert(id, DocumentUpdate::Delete);
        }
        // A read that was noted since the point is judged at the next one.
        self.reads.retain(|id, at| {
            *at > time || !(self.index.contains_key(id) || changes.contains_key(id))
        });
        let bytes = std::mem::take(&mut self.held) + changes.len() * ENTRY_BYTES;
        ConsistentChangeSet {
            time,
            changes: changes.into_iter().collect(),
            bytes,
        }
    }
}
