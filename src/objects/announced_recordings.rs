//! The sessions whose recordings an audit event has *announced*: they were uploaded, or soon will be.
//!
//! The queue is only in memory. After a restart, or if it overflows, the next listing finds the recordings.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use driftless_objects::object_layout::is_session;
use parking_lot::Mutex;

/// The pauses before a session with a recording is looked at again. Teleport writes thumbnails and summaries later.
const RECHECKS: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(120)];
/// LIMIT: how long a recording is awaited. Some sessions have none.
const PATIENCE: Duration = Duration::from_secs(3_600);
/// LIMIT: sessions in the queue. Each awaited one costs three requests a minute.
const CAPACITY: usize = 2_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordingProgress {
    /// No look has succeeded since the announcement.
    Open,
    /// The source has no recording yet.
    Awaited,
    Copied,
}

#[derive(Debug)]
struct AnnouncedSession {
    announced: Instant,
    /// `None` during a look.
    due: Option<Instant>,
    progress: RecordingProgress,
    rechecks: usize,
}

/// The announced sessions of one pipeline, by id.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedSessions(Mutex<HashMap<String, AnnouncedSession>>);

impl AnnouncedSessions {
    /// Makes a look at a session due, unless `id` is no valid id. A full queue forgets its oldest session.
    pub(crate) fn announce(&self, id: &str, now: Instant) {
        let mut sessions = self.0.lock();
        let session = AnnouncedSession {
            announced: now,
            due: Some(now),
            progress: RecordingProgress::Open,
            rechecks: 0,
        };
        sessions.extend(is_session(id).then(|| (id.to_owned(), session)));
        if sessions.len() > CAPACITY {
            let oldest = sessions
                .iter()
                .min_by_key(|(_, one)| (one.progress != RecordingProgress::Copied, one.announced));
            oldest
                .map(|(id, _)| id.clone())
                .and_then(|id| sessions.remove(&id));
        }
    }

    /// Takes the session whose look is most urgent, if one is due. Pass it to [`AnnouncedSessions::finish`] afterwards.
    pub(crate) fn take(&self, now: Instant) -> Option<String> {
        let mut sessions = self.0.lock();
        let due = sessions
            .iter_mut()
            .filter(|(_, one)| one.due.is_some_and(|due| due <= now));
        let (id, session) =
            due.min_by_key(|(_, one)| (one.progress != RecordingProgress::Open, one.due))?;
        session.due = None;
        Some(id.clone())
    }

    /// Schedules the next look. Until the recording is copied, that comes within `longest`.
    pub(crate) fn finish(
        &self,
        id: &str,
        progress: RecordingProgress,
        longest: Duration,
        now: Instant,
    ) {
        let mut sessions = self.0.lock();
        // It may have been announced again meanwhile.
        let Some(session) = sessions.get_mut(id).filter(|session| session.due.is_none()) else {
            return;
        };
        let pause = match (progress, now - session.announced) {
            (RecordingProgress::Copied, _) => RECHECKS.get(session.rechecks).copied(),
            (_, waited) => (waited < PATIENCE).then(|| waited.clamp(longest / 20, longest)),
        };
        session.rechecks += usize::from(progress == RecordingProgress::Copied);
        session.progress = progress;
        session.due = pause.map(|pause| now + pause);
        if pause.is_none() {
            sessions.remove(id);
        }
    }

    pub(crate) fn count(&self, progress: RecordingProgress) -> u64 {
        self.0
            .lock()
            .values()
            .filter(|session| session.progress == progress)
            .count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recording_is_awaited_for_an_hour_without_a_long_pause() {
        let queue = AnnouncedSessions::default();
        let begun = Instant::now();
        let mut looks = Vec::new();
        ["", "../../etc/passwd/0123", "0b5d3c9e-1f44-4a8e"]
            .iter()
            .for_each(|session| queue.announce(session, begun));
        assert_eq!(queue.count(RecordingProgress::Open), 1);
        for (second, now) in (0..4_000).map(|second| (second, begun + Duration::from_secs(second)))
        {
            if let Some(id) = queue.take(now) {
                queue.finish(
                    &id,
                    RecordingProgress::Awaited,
                    Duration::from_secs(20),
                    now,
                );
                looks.push(second);
            }
        }
        assert!(looks.windows(2).all(|pair| pair[1] - pair[0] <= 20));
        assert_eq!(
            (
                looks.len(),
                looks.last(),
                queue.count(RecordingProgress::Awaited)
            ),
            (186, Some(&3_612), 0)
        );
    }
}
