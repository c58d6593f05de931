//! Passes frames (the server's messages) from the receiver task to the tail, and positions in the other direction.
//!
//! The receiver fills one buffer while the tail works on another. If the tail is idle, the receiver hands its buffer
//! over at once, so a single commit is not delayed. Under load the receiver hands over only full buffers, which is
//! cheaper than one hand-over per frame. Buffers are reused. If too many bytes are queued for the tail, the receiver
//! stops reading, and the server must wait. Even then the receiver keeps sending status reports.

use std::collections::VecDeque;

use driftless_core::error::Error;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::wire::Lsn;

/// Size of a read buffer.
/// LIMIT: large enough to make hand-overs and system calls cheap, and small compared with `memory`, which is at least
/// 40 MiB.
pub(crate) const CHUNK: usize = 128 << 10;
/// Bytes of frames that may be queued for the tail.
/// LIMIT: four buffers keep both sides busy. A larger frame is still accepted if the queue is empty.
const WAITING: usize = 4 * CHUNK;

/// Why the connection ended.
pub(crate) enum DisconnectReason {
    /// The connection failed, or the server reported an error.
    Failed(Error),
    /// A frame is larger than one change may be. Its first bytes name the table.
    Oversize { head: Vec<u8>, size: usize },
}

#[derive(Default)]
struct WalReceiverChannelState {
    full: VecDeque<Vec<u8>>,
    waiting: usize,
    spare: Vec<Vec<u8>>,
    tail_is_waiting: bool,
    receiver_has_frames: bool,
    end: Option<DisconnectReason>,
    ended: bool,
    close_requested: bool,
    closed: bool,
    /// Whether the server could not decode an open transaction, see [`WalReceiverChannel::set_decode_failed`].
    decode_failed: bool,
    /// Why the [watch](super::slot_monitor) ended the stream.
    abort_reason: Option<Error>,
    /// The position up to which the server may forget everything.
    released: Lsn,
    /// The highest position that `Source::head` has returned. A caller may be waiting until the tail gets there.
    awaited: Lsn,
    /// The position that the tail has reached.
    reached: Lsn,
}

/// The state of one connection, which the receiver and the tail share.
#[derive(Default)]
pub(crate) struct WalReceiverChannel {
    state: Mutex<WalReceiverChannelState>,
    for_tail: Notify,
    for_receiver: Notify,
    for_closed: Notify,
    for_aborted: Notify,
}

impl WalReceiverChannel {
    fn state(&self) -> MutexGuard<'_, WalReceiverChannelState> {
        self.state.lock()
    }

    // The receiver's side.

    /// Hands the first `whole` bytes of `buf`, which are complete frames, to the tail. `buf` keeps the rest. Does so
    /// only if the queue has room, and either the tail is waiting or `buf` is `full`. Returns whether it did.
    pub(crate) fn offer(&self, buf: &mut Vec<u8>, whole: usize, full: bool) -> bool {
        let mut state = self.state();
        let room = state.full.is_empty() || state.waiting + whole <= WAITING;
        if !room || !(state.tail_is_waiting || full) {
            state.receiver_has_frames = true;
            return false;
        }
        let mut next = state
            .spare
            .pop()
            .unwrap_or_else(|| Vec::with_capacity(CHUNK));
        next.extend_from_slice(&buf[whole..]);
        buf.truncate(whole);
        state.waiting += whole;
        state.full.push_back(std::mem::replace(buf, next));
        state.receiver_has_frames = false;
        state.tail_is_waiting = false;
        drop(state);
        self.for_tail.notify_one();
        true
    }

    /// Ends the stream. Before that, the tail gets the complete frames: the first `whole` bytes of `buf`.
    pub(crate) fn finish(&self, mut buf: Vec<u8>, whole: usize, end: DisconnectReason) {
        let mut state = self.state();
        buf.truncate(whole);
        if !buf.is_empty() {
            state.full.push_back(buf);
        }
        state.receiver_has_frames = false;
        state.end = Some(end);
        state.ended = true;
        drop(state);
        self.for_tail.notify_one();
    }

    /// Waits until the receiver is woken: by the tail, the source, or the watch task (which checks the slot).
    pub(crate) async fn receiver_woken(&self) {
        self.for_receiver.notified().await;
    }

    /// Whether the receiver must close the connection, because the tail was dropped or [`WalReceiverChannel::abort`]
    /// was called.
    pub(crate) fn close_requested(&self) -> bool {
        self.state().close_requested
    }

    /// Whether the stream is still open: the connection has not ended, and no close was requested.
    pub(crate) fn is_followed(&self) -> bool {
        let state = self.state();
        !(state.close_requested || state.ended || state.closed)
    }

    /// Whether no frames wait for the tail.
    pub(crate) fn is_idle(&self) -> bool {
        let state = self.state();
        state.full.is_empty() && !state.receiver_has_frames
    }

    pub(crate) fn released(&self) -> Lsn {
        self.state().released
    }

    /// Whether the tail has yet to reach a position that was passed to [`WalReceiverChannel::hurry_to`].
    pub(crate) fn is_awaited(&self) -> bool {
        let state = self.state();
        state.awaited > state.reached
    }

    /// Records that the server failed with an internal error, probably because it cannot decode an open transaction.
    pub(crate) fn set_decode_failed(&self) {
        self.state().decode_failed = true;
    }

    /// Records that the connection is gone.
    pub(crate) fn close(&self) {
        self.state().closed = true;
        self.for_closed.notify_waiters();
    }

    // The tail's side.

    /// Returns the next complete frames, or the reason why the connection ended. `None` if nothing has arrived yet.
    pub(crate) fn take(&self) -> Option<Result<Vec<u8>, DisconnectReason>> {
        let mut state = self.state();
        let frames = state.full.pop_front();
        if frames.is_none() && state.ended {
            let gone = || {
                DisconnectReason::Failed(Error::transient(
                    "cannot read the PostgreSQL stream: the connection has ended",
                ))
            };
            return Some(Err(state.end.take().unwrap_or_else(gone)));
        }
        match &frames {
            Some(frames) => state.waiting = state.waiting.saturating_sub(frames.len()),
            None => state.tail_is_waiting = true,
        }
        let wake = state.receiver_has_frames;
        drop(state);
        if wake {
            self.for_receiver.notify_one();
        }
        frames.map(Ok)
    }

    /// Whether [`WalReceiverChannel::take`] will soon return something: frames, or the end of the stream.
    pub(crate) fn has_more(&self) -> bool {
        let state = self.state();
        !state.full.is_empty() || state.receiver_has_frames || state.ended
    }

    /// Waits until [`WalReceiverChannel::take`] may return something new.
    pub(crate) async fn tail_woken(&self) {
        self.for_tail.notified().await;
    }

    /// Takes back a buffer whose frames were processed, for reuse.
    pub(crate) fn give_back(&self, mut frames: Vec<u8>) {
        // Free a buffer that has grown for a large row.
        if frames.capacity() <= 2 * CHUNK {
            frames.clear();
            let mut state = self.state();
            if state.spare.len() < WAITING / CHUNK {
                state.spare.push(frames);
            }
        }
    }

    /// Allows the server to forget everything up to the position `upto`.
    pub(crate) fn release(&self, upto: Lsn) {
        let mut state = self.state();
        if state.released < upto {
            state.released = upto;
            drop(state);
            self.for_receiver.notify_one();
        }
    }

    /// Records how far the tail has come.
    pub(crate) fn reach(&self, lsn: Lsn) {
        let mut state = self.state();
        state.reached = state.reached.max(lsn);
    }

    /// Asks the receiver to close the connection.
    pub(crate) fn request_close(&self) {
        self.state().close_requested = true;
        self.for_receiver.notify_one();
    }

    // The source's side.

    /// Asks the receiver to query the server's position more often, until the tail reaches `lsn`.
    pub(crate) fn hurry_to(&self, lsn: Lsn) {
        let mut state = self.state();
        state.awaited = state.awaited.max(lsn);
        drop(state);
        self.for_receiver.notify_one();
    }

    // The watch's side.

    /// Ends the stream: the receiver closes the connection, and the tail reports the reason.
    pub(crate) fn abort(&self, why: Error) {
        let mut state = self.state();
        state.close_requested = true;
        state.abort_reason.get_or_insert(why);
        drop(state);
        self.for_receiver.notify_one();
        self.for_aborted.notify_waiters();
    }

    /// Waits until [`WalReceiverChannel::abort`] ends the stream. Returns the reason.
    pub(crate) async fn aborted(&self) -> Error {
        loop {
            let mut notified = std::pin::pin!(self.for_aborted.notified());
            notified.as_mut().enable();
            if let Some(why) = &self.state().abort_reason {
                return Error::new(why.kind(), why.to_string()).in_tables(why.tables());
            }
            notified.await;
        }
    }

    /// Whether the server could not decode an open transaction, see [`WalReceiverChannel::set_decode_failed`].
    pub(crate) fn decode_failed(&self) -> bool {
        self.state().decode_failed
    }

    /// Waits until the connection is gone.
    pub(crate) async fn closed(&self) {
        let mut notified = std::pin::pin!(self.for_closed.notified());
        notified.as_mut().enable();
        let closed = self.state().closed;
        if !closed {
            notified.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(taken: Option<Result<Vec<u8>, DisconnectReason>>) -> Option<Vec<u8>> {
        taken.map(|frames| frames.unwrap_or_else(|_| panic!("the stream has not ended")))
    }

    #[test]
    fn frames_are_handed_over_only_on_request() {
        let link = WalReceiverChannel::default();
        let mut buf = b"wholepart".to_vec();
        assert!(
            !link.offer(&mut buf, 5, false),
            "frames must stay until the tail asks for them"
        );
        assert!(link.has_more() && !link.is_idle());
        assert!(frames(link.take()).is_none());
        assert!(link.offer(&mut buf, 5, false));
        assert_eq!(buf, b"part");
        assert_eq!(frames(link.take()).unwrap(), b"whole");
        assert!(!link.has_more() && link.is_idle());
    }

    #[test]
    fn receiver_stops_at_a_limit_but_passes_one_large_frame() {
        let link = WalReceiverChannel::default();
        let mut buf = vec![0; 3 * WAITING];
        assert!(link.offer(&mut buf, 3 * WAITING, true));
        let mut buf = vec![0; 1];
        assert!(
            !link.offer(&mut buf, 1, true),
            "above the limit, frames must stay"
        );
        assert!(frames(link.take()).is_some());
        assert!(link.offer(&mut buf, 1, true));
    }

    #[test]
    fn last_frames_are_delivered_before_the_end() {
        let link = WalReceiverChannel::default();
        link.finish(
            b"lastpart".to_vec(),
            4,
            DisconnectReason::Failed(Error::rejected("because")),
        );
        assert_eq!(frames(link.take()).unwrap(), b"last");
        assert!(
            matches!(link.take(), Some(Err(DisconnectReason::Failed(error))) if error.to_string() == "because")
        );
        assert!(
            matches!(link.take(), Some(Err(DisconnectReason::Failed(_)))),
            "each later call also returns the error"
        );
    }
}
