//! Asks the running process for the source's head. With DynamoDB Streams, only the process that reads the stream knows
//! the head.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{Checkpoint, Position};
use driftless_core::source::Source;
use driftless_core::telemetry::wait_registry::waiting;
use serde_json::Value;
use tokio::time::sleep;

use crate::pipeline::control_socket::{self, ControlRequest};
use crate::state_dir::StateDir;

/// LIMIT: how long to wait for the running process to report the head, which it knows only after catching up. One day
/// is enough: DynamoDB Streams keep changes for a day, so a process that is further behind cannot catch up.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Pause before another request, after the running process went away.
const PAUSE: Duration = Duration::from_millis(100);

/// Asks the running process for the source's head. If the process is behind, the answer may come only after the process
/// has caught up. Returns `None` if no process runs.
async fn ask(local: &StateDir) -> Result<Option<Value>> {
    loop {
        match waiting(
            "the running process to catch up with the source",
            control_socket::ask(local, ControlRequest::Head, TIMEOUT),
        )
        .await
        {
            // The process went away; another one may have started.
            Err(error) if error.kind() == ErrorKind::Transient => sleep(PAUSE).await,
            answer => return answer,
        }
    }
}

/// Returns the head of `source`, which the process in `local` follows. Asks that process if the source does not know
/// its head, or names partitions that the copy's `frontier` lacks, as after a gap. Returns an empty checkpoint if
/// neither knows the head.
pub(crate) async fn head(
    source: Arc<dyn Source>,
    local: StateDir,
    frontier: Checkpoint,
) -> Result<Checkpoint> {
    let head = source.head().await?;
    let is_known = head.iter().all(|(partition, _)| frontier.names(partition));
    if !head.is_empty() && (is_known || frontier.is_empty()) {
        return Ok(head);
    }
    ask(&local)
        .await?
        .map_or(Ok(head), |answer| from_json(&answer))
}

/// Converts a head to JSON for the control socket. Leaves out closed partitions: a copy that has the changes of a child
/// partition also has those of its parent.
pub(crate) fn to_json(head: &Checkpoint) -> Value {
    let open = head.iter().filter(|(_, at)| **at != Position::End);
    serde_json::json!(
        open.map(|(partition, at)| (partition.clone(), at.clone()))
            .collect::<Checkpoint>()
    )
}

fn from_json(answer: &Value) -> Result<Checkpoint> {
    let other = "cannot ask the running process for the head: it runs another version of driftless; restart it";
    serde::Deserialize::deserialize(answer).map_err(|_| Error::corrupt(other))
}

#[cfg(test)]
mod tests {
    use driftless_core::model::PartitionId;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn unanswered_request_is_repeated_while_the_process_runs() {
        let dir = tempfile::tempdir().unwrap();
        let local = StateDir::new(dir.path(), "stream");
        local.make().unwrap();
        let listener = UnixListener::bind(local.file("control.sock")).unwrap();
        let serving = tokio::spawn(async move {
            drop(listener.accept().await.unwrap());
            let (mut stream, _) = listener.accept().await.unwrap();
            BufReader::new(&mut stream)
                .read_line(&mut String::new())
                .await
                .unwrap();
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\n{\"a\":\"@1\"}")
                .await
                .unwrap();
        });
        let answer = ask(&local).await.unwrap().unwrap();
        assert_eq!(from_json(&answer).unwrap().iter().count(), 1);
        serving.await.unwrap();
        assert_eq!(ask(&local).await.unwrap(), None);
    }

    #[test]
    fn head_is_sent_over_the_socket_without_closed_partitions() {
        let all = [("a", Position::at("1/2")), ("b", Position::Start)];
        let head: Checkpoint = all
            .into_iter()
            .map(|(name, at)| (PartitionId::new(name), at))
            .collect();
        let mut whole = head.clone();
        whole.advance(&PartitionId::new("c"), &Position::End);
        assert_eq!(from_json(&to_json(&whole)).unwrap(), head);
        for broken in ["null", "{\"a\": 1}", "{\"a\": \"x\"}"] {
            assert!(from_json(&serde_json::from_str(broken).unwrap()).is_err());
        }
    }
}
