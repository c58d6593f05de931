//! One partition of a topic, as its source and its store share it.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::Checkpoint;

use crate::capture_state::TopicCaptureState;
use crate::topic::KafkaTopic;
use crate::topic_admin;

/// One partition of a topic. All methods block.
pub(crate) struct PartitionHandle {
    pub(crate) topic: Arc<KafkaTopic>,
    pub(crate) index: u16,
    /// What the topic must hold for this destination, such as `cluster`; see [`TopicCaptureState::contents`].
    pub(crate) contents: String,
}

impl PartitionHandle {
    /// Reads the capture's state.
    ///
    /// # Errors
    /// Transient, if no capture has begun. Config, if the topic does not match the configuration.
    pub(crate) fn state(&self) -> Result<Arc<TopicCaptureState>> {
        let Some(state) = self.topic.read()?.state else {
            let what = "no capture has written it yet; run a pipeline that has this topic as `dst`";
            return Err(Error::transient(what).during(self.topic.attempt("apply")));
        };
        if let Some((home, _)) = state
            .home
            .as_ref()
            .zip(self.topic.home())
            .filter(|(home, here)| *home != here)
        {
            let what = format!(
                "it is a mirror of {home}, and a mirror keeps neither offsets nor transactions; apply that topic, or let \
                 a capture write a new topic in this cluster"
            );
            return Err(Error::config(what).during(self.topic.attempt("apply")));
        }
        topic_admin::refuse_other_partitions(&self.topic, &state)?;
        if state.contents != self.contents {
            let what = format!(
                "it holds `{}`, but this pipeline needs `{}`; set the same `layout` as in the capture; with `raw`, \
                 `dst` must also have the type of the capture's source",
                state.contents, self.contents
            );
            return Err(Error::config(what).during(self.topic.attempt("apply")));
        }
        Ok(state)
    }

    /// Reads the capture's state, and fails unless the partition has every row. A copy of an incomplete partition would
    /// remove the missing rows from the destination.
    pub(crate) fn complete_state(&self) -> Result<Arc<TopicCaptureState>> {
        let state = self.state()?;
        self.refuse_incomplete(&state).map(|()| state)
    }

    /// Fails if the capture is still copying, or if the partition has lost records.
    pub(crate) fn refuse_incomplete(&self, state: &TopicCaptureState) -> Result<()> {
        let topic = &self.topic;
        let (first, _) = topic
            .cluster
            .offsets(&topic.options.topic, self.index.into())?;
        let why = match state.is_whole {
            true if first <= state.starts[usize::from(self.index)] => return Ok(()),
            true => {
                "the topic has lost records; driftless waits until the capture has written them again"
            }
            false => "its capture has not finished copying the source; driftless waits for that",
        };
        Err(Error::transient(why).during(topic.attempt("apply")))
    }

    pub(crate) fn end(&self, state: &TopicCaptureState) -> Checkpoint {
        [(
            state.partition(self.index),
            state.ends[usize::from(self.index)].position(),
        )]
        .into_iter()
        .collect()
    }
}
