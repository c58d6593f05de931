//! Plays scripted streams to the listener. Google's emulator sends no increments, filters or deletes, and ignores tokens.

use std::collections::BTreeMap;

use proptest::prelude::*;

use crate::api::listen_response::ResponseType;
use crate::api::target_change::TargetChangeType::{self, Add, Current, NoChange, Remove, Reset};
use crate::api::value::ValueType::{IntegerValue, StringValue};
use crate::api::{
    Document, DocumentChange, DocumentDelete, DocumentRemove, ExistenceFilter, TargetChange,
};
use crate::listen_state_machine::{
    DocumentBody, DocumentUpdate, ListenConsistentPoint, ListenStateMachine, ListenerAction, TARGET,
};
use crate::row_body::{CollectionDocumentKind, FirestoreDocumentFields, KIND, id_of, timestamp};

/// The update time of each document.
type Versions = BTreeMap<String, i64>;

/// A service, a listener, and a replica that gets the listener's steps.
struct Script {
    /// The collection at each time.
    history: Vec<Versions>,
    /// The time up to which the stream has sent changes; `None` without a stream.
    sent: Option<usize>,
    listener: ListenStateMachine,
    replica: Versions,
    reached: usize,
    /// The time of the last scan. Until the stream has passed it, the replica may have more than the collection had.
    scanned: usize,
}

fn document(id: &str, updated: i64) -> Document {
    let fields = FirestoreDocumentFields::default()
        .with(KIND, StringValue("any".into()))
        .with("version", IntegerValue(updated))
        .0;
    Document {
        name: format!("c/{id}"),
        fields,
        create_time: None,
        update_time: Some(timestamp(updated)),
    }
}

fn target(kind: TargetChangeType, ids: &[i32], time: usize) -> ResponseType {
    let read_time = Some(timestamp(time as i64));
    let resume_token = time.to_be_bytes().into();
    ResponseType::TargetChange(TargetChange {
        target_change_type: kind.into(),
        target_ids: ids.into(),
        cause: None,
        resume_token,
        read_time,
    })
}

fn removal(id: &str, form: usize, from: i32) -> ResponseType {
    let old = document(id, 0);
    let removed_target_ids = vec![from];
    match form % 3 {
        0 => ResponseType::DocumentDelete(DocumentDelete {
            document: old.name,
            removed_target_ids,
            read_time: None,
        }),
        1 => ResponseType::DocumentRemove(DocumentRemove {
            document: old.name,
            removed_target_ids,
            read_time: None,
        }),
        _ => ResponseType::DocumentChange(DocumentChange {
            document: Some(old),
            target_ids: vec![],
            removed_target_ids,
        }),
    }
}

impl Script {
    fn now(&self) -> usize {
        self.history.len() - 1
    }

    fn write(&mut self, change: impl FnOnce(&mut Versions, i64) -> Option<i64>) {
        let mut next = self.history[self.now()].clone();
        change(&mut next, self.history.len() as i64);
        self.history.push(next);
    }

    /// Returns the messages that bring the stream up to `behind` writes ago. All writes in between are merged.
    fn messages(&mut self, resets: bool, behind: usize) -> Vec<ResponseType> {
        let is_new = self.sent.is_none();
        let known = self.sent.or_else(|| {
            Some(usize::from_be_bytes(
                self.listener.connect()?.try_into().unwrap(),
            ))
        });
        let to = self.now().saturating_sub(behind).max(known.unwrap_or(0));
        let old = &self.history[known.filter(|_| !resets).unwrap_or(0)];
        let new = &self.history[to];
        let mut all = Vec::from_iter(is_new.then(|| target(Add, &[TARGET], to)));
        all.extend(resets.then(|| target(Reset, &[TARGET], to)));
        // None of these is a consistent point of our target, or a change of it.
        all.extend([
            target(Current, &[2], to),
            target(NoChange, &[TARGET], to),
            target(Remove, &[2], to),
            removal("0", to, 2),
        ]);
        all.extend((is_new || resets).then(|| target(NoChange, &[], to)));
        for (id, updated) in new
            .iter()
            .filter(|(id, updated)| old.get(*id) != Some(updated))
        {
            let document = Some(document(id, *updated));
            all.push(ResponseType::DocumentChange(DocumentChange {
                document,
                target_ids: vec![TARGET],
                removed_target_ids: vec![],
            }));
        }
        all.extend(
            old.keys()
                .filter(|id| !is_new && !new.contains_key(*id))
                .map(|id| removal(id, to, TARGET)),
        );
        all.push(ResponseType::Filter(ExistenceFilter {
            target_id: TARGET,
            count: new.len() as i32,
            unchanged_names: None,
        }));
        all.extend((is_new || resets).then(|| target(Current, &[TARGET], to)));
        all.push(target(NoChange, &[], to));
        self.sent = Some(to);
        all
    }

    /// Sends messages. The connection breaks after `most` of them.
    fn send(&mut self, resets: bool, behind: usize, most: usize) {
        let may_omit = self.sent.is_none() && !resets;
        for (number, message) in self.messages(resets, behind).into_iter().enumerate() {
            match (number < most).then(|| self.listener.take(message)) {
                Some(ListenerAction::Wait) => {}
                Some(ListenerAction::Confirm(point)) => {
                    assert!(self.agrees(&point), "a true stream was refuted");
                    let step = self.listener.step(point);
                    self.apply(step.time as usize, step.changes);
                }
                Some(ListenerAction::StartOver) if !may_omit => panic!("the count was right"),
                Some(ListenerAction::Removed(_)) => panic!("another target was removed"),
                Some(ListenerAction::StartOver) | None => return self.sent = None,
            }
        }
    }

    fn agrees(&self, point: &ListenConsistentPoint) -> bool {
        point
            .doubts
            .iter()
            .all(|(id, updated)| self.history[point.time as usize].get(id) == updated.as_ref())
    }

    /// Sends a round in which a document of the last step is left out, or older than it was there.
    fn lie(&mut self, id: &str, is_older: bool) {
        let known = self.history[self.reached]
            .get(id)
            .filter(|_| self.history[self.now()].contains_key(id))
            .copied();
        let Some(known) = known else { return };
        self.write(|_, _| None);
        for mut message in self.messages(true, 0) {
            match &mut message {
                ResponseType::Filter(_) => continue,
                ResponseType::DocumentChange(DocumentChange {
                    document: Some(sent),
                    ..
                }) if id_of(&sent.name) == id => {
                    if !is_older {
                        continue;
                    }
                    *sent = document(id, known - 1);
                }
                _ => {}
            }
            if let ListenerAction::Confirm(point) = self.listener.take(message) {
                assert!(!self.agrees(&point), "a false round was believed");
            }
        }
        self.listener.forget_token();
        self.sent = None;
    }

    fn apply(&mut self, time: usize, changes: Vec<(String, DocumentUpdate)>) {
        for (id, change) in changes {
            let DocumentUpdate::Put { updated, body } = change else {
                assert!(
                    !self.history[time].contains_key(&id),
                    "a living document was deleted"
                );
                self.replica.remove(&id);
                continue;
            };
            let version = match body {
                DocumentBody::Held(body) => FirestoreDocumentFields::decode(&body)
                    .unwrap()
                    .integer("version")
                    .unwrap(),
                _ => self.history[time][&id],
            };
            assert!(
                version == updated && version > self.reached as i64,
                "a key went back, or was sent again"
            );
            self.replica.insert(id, version);
        }
        self.reached = time;
        assert!(
            time < self.scanned || self.replica == self.history[time],
            "the replica differs at {time}"
        );
    }

    fn scan(&mut self, id: String) {
        if let Some(updated) = self.history[self.now()].get(&id).copied() {
            self.scanned = self.now();
            self.listener
                .note_read(&document(&id, updated), self.scanned as i64);
            self.replica.insert(id, updated);
        }
    }
}

proptest! {
    #[test]
    fn nothing_is_lost_and_no_key_goes_back(
        room in 0_usize..150,
        acts in prop::collection::vec((0_u8..13, 0_u8..5, 0_usize..4, 0_usize..24), 0..200),
    ) {
        let listener = ListenStateMachine::new(CollectionDocumentKind::Events, room);
let replica = Versions::new();
        let mut script = Script { history: vec![Versions::new()], sent: None, listener, replica, reached: 0, scanned: 0 };
        for (act, id, behind, most) in acts {
            match act {
                0..3 => script.write(|all, now| all.insert(id.to_string(), now)),
                3..6 => script.write(|all, _| all.remove(&id.to_string())),
                6..8 => script.scan(id.to_string()),
                12 => script.lie(&id.to_string(), behind == 0),
                _ => script.send(act == 8, behind, most),
            }
        }
        script.write(|_, _| None);
        // The first stream may end at its count.
        (0..2).for_each(|_| script.send(false, 0, usize::MAX));
        prop_assert_eq!(script.reached, script.now());
    }
}
