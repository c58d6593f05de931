//! Divides `memory` among pipelines, journals and backups, and refuses a value that they could not keep to (P7).

use driftless_core::error::{Error, Result};

use super::{Config, PipelineConfig};

/// LIMIT: smallest value of `memory` in bytes.
pub(super) const MIN_MEMORY: u64 = PROCESS_OVERHEAD + MIN_BUFFERS;
/// LIMIT: bytes for the threads, drivers and caches of any process. The 32 MiB that P7 allows beside `memory` are
/// nearly all taken by the program's code.
const PROCESS_OVERHEAD: u64 = 24 << 20;
/// LIMIT: bytes that each pipeline with a journal needs. With less, the fixed costs (connections, frames) leave no room
/// for changes.
const MIN_BUFFERS: u64 = 16 << 20;
/// LIMIT: bytes of the objects that a backup has in flight.
const BACKUP_MEMORY: u64 = 64 << 20;
/// LIMIT: bytes for the threads, drivers and journal readers of each such pipeline beyond the first.
const PIPELINE_OVERHEAD: u64 = 16 << 20;

impl Config {
    /// Returns one pipeline's part of `memory` in bytes, with its journal and its fixed costs. Backends derive their
    /// limits from it, such as the size of the largest change.
    pub fn memory_of_one(&self) -> usize {
        let pipelines = self.pipelines.len() + self.backup_pipelines.len();
        usize::try_from(self.memory / pipelines.max(1) as u64).unwrap_or(usize::MAX)
    }

    /// Returns how many bytes a pipeline may use for changes. Pipelines and readers get equal shares.
    pub(crate) fn memory_share(&self) -> usize {
        let leads = |one: &&PipelineConfig| {
            one.is_journaled() && one.shares.first().is_none_or(|first| *first == one.name)
        };
        let shares = self.pipelines.len()
            + self.backup_pipelines.len()
            + self.pipelines.iter().filter(leads).count();

        // The least `memory` for two journals, or for one with a backup, leaves less than `MIN_BUFFERS`.
        let shared = self
            .memory
            .saturating_sub(PROCESS_OVERHEAD + self.reserved_memory())
            .max(self.memory.min(MIN_BUFFERS));
        usize::try_from(shared / shares.max(1) as u64).unwrap_or(usize::MAX)
    }

    /// Raises the default to what the pipelines need. Fails if the value that the file has `chosen` is below that.
    pub(super) fn fit_memory(&mut self, chosen: Option<u64>) -> Result<()> {
        let needed = self.reserved_memory() + (self.journaled() + self.backups()) * MIN_BUFFERS;

        if chosen.is_some() && self.memory < needed {
            let enough = needed + self.object_pipelines.len() as u64 * super::MAX_OBJECT_MEMORY;
            return Err(Error::config(format!(
                "`memory` is too small for its journals and backups; set `memory: {}MiB` or more",
                enough >> 20
            )));
        }
        self.memory = self.memory.max(needed);
        Ok(())
    }

    /// Returns the bytes that do not shrink with `memory`.
    fn reserved_memory(&self) -> u64 {
        self.backups() * BACKUP_MEMORY + self.journaled().saturating_sub(1) * PIPELINE_OVERHEAD
    }

    fn journaled(&self) -> u64 {
        self.sources().filter(|one| one.is_journaled()).count() as u64
    }

    fn backups(&self) -> u64 {
        self.sources().filter(|one| one.backup.is_some()).count() as u64
    }
}

#[cfg(test)]
mod tests {
    /// Returns the MiB of one share in a configuration with 120 MiB of `memory`.
    fn memory(pipelines: &str) -> usize {
        let text = format!("memory: 120MiB\npipelines:\n{pipelines}");
        let config =
            crate::config::parse("f", &text, &driftless_core::yaml::ProcessEnvironment).unwrap();
        config.memory_share() >> 20
    }

    #[test]
    fn pipelines_and_readers_share_the_memory_limit() {
        let to = |name: &str| format!("dst: {{ type: sqlite, path: /nowhere/{name} }}");
        let file = format!(
            "  - {{ name: a, src: {{ type: sqlite, path: /nowhere/src }}, {} }}\n",
            to("a")
        );
        assert_eq!(
            memory(&file),
            (120 - 24) / 2,
            "a SQLite source is always read through the journal"
        );
        let database = "src: { type: postgresql, conn_string: 'postgresql://h/d' }";
        let alone = format!("  - {{ name: a, {database}, {} }}\n", to("a"));
        assert_eq!(
            memory(&alone.replace("name: a,", "name: a, journal: { enabled: false },")),
            120 - 24,
            "without a journal there is no reader"
        );
        let two = format!(
            "{alone}  - {{ name: b, reader: a, {database}, {} }}\n",
            to("b")
        );
        assert_eq!(
            memory(&two),
            (120 - 24 - 16) / 3,
            "both pipelines share one reader"
        );
    }

    /// With less, a comparison takes its parts in turns, and a planned `promote` takes nearly twice as long.
    #[test]
    fn the_default_leaves_24_mib_to_each_pipeline_of_a_cluster_on_aws() {
        let recipient = crate::config::BackupKeyring::generate().1;
        let state = "  - name: state\n";
        let backup = format!(
            "{state}    backup: {{ uri: 's3://backup?region=r', recipients: {} }}\n",
            recipient.reveal()
        );
        let text = include_str!("../../examples/config/aws.yaml")
            .replace("${file:/etc/driftless/journal.key}", &"ab".repeat(32))
            .replace(state, &backup);

        let config =
            crate::config::parse("f", &text, &driftless_core::yaml::ProcessEnvironment).unwrap();

        assert_eq!(config.backups(), 1);
        let share = config.memory_share() >> 20;
        assert!(share >= 24, "{share} MiB");
    }
}
