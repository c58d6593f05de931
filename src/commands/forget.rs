//! `forget`: removes everything that driftless keeps for pipelines that will not run again.
//!
//! Invariant: all pipelines are checked before anything is removed, because they may share a journal.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use driftless_core::error::{Error, Result};
use driftless_engine::status_reason::StatusReason;
use driftless_journal::{JournalReaderCursor, LocalJournalDisk};
use driftless_lifecycle::LifecycleCommand;

use crate::commands::promote::mark_primary::drop_slot;
use crate::config::Config;
use crate::daemon::verdict_monitor;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::{brake_hold, progress_probe, replaced_items, source_readers};
use crate::pipeline_ownership;
use crate::pitr::history_writer;
use crate::recovery::gather::{Witnesses, find_damage_without_replica};
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::CommandEvidence;
use crate::sites::site_records::release;
use crate::state_dir::StateDir;

/// A folder below `state_dir`: that of a pipeline to remove, or of its reader.
struct PipelineStateFolder<'c> {
    /// The pipeline that it is removed for.
    pipeline: &'c str,
    local: StateDir,
    /// The pipelines that stay, and still need the slot and the journal of this name.
    others: Vec<String>,
    /// The lock of a journal that is removed. It keeps `run` from writing.
    _journal: Vec<File>,
}

/// Removes each pipeline's records at the destination, its slot, and its local folder, whose journal may hold the
/// cluster's private keys. The copied data stays. Returns pairs of a pipeline's name and a sentence about what was
/// removed. First calls `confirm` with the journals that would go, if there are any.
///
/// # Errors
/// Config, while a process runs one of the pipelines.
pub(crate) async fn forget(
    config: &Config,
    confirm: impl FnOnce(&[PathBuf]) -> Result<()>,
) -> Result<Vec<(String, String)>> {
    let mut routes = Vec::new();
    let mut owned = Vec::new();
    let mut folders = BTreeMap::new();
    let runs = |name: &str| {
        Error::config(format!(
            "cannot forget {name}: a process runs this pipeline; stop it first"
        ))
    };
    // A process holds no lock of a pipeline that has failed, and its next retry would create everything again.
    let in_processes = verdict_monitor::ask_processes(config).await;
    let is_failed = |reason: &StatusReason| matches!(reason, StatusReason::Failed(_));
    if let Some(retried) = in_processes
        .iter()
        .find(|view| config.names().contains(&&*view.name) && view.reasons.iter().any(is_failed))
    {
        return Err(runs(&retried.name));
    }
    for pipeline in &config.pipelines {
        let route = OpenPipeline::open(config, pipeline)?;
        route.refuse_other_sides()?;
        if progress_probe::is_running(&route).await? {
            return Err(runs(&pipeline.name));
        }
        if !pipeline.dst.is_topic() {
            let facts = CommandEvidence {
                hold: brake_hold::edit(&route, |known| known).await?,
                ..CommandEvidence::default()
            };
            let mut view = ClusterSites::open(config, pipeline)?
                .observe_briefly()
                .await;
            view.insist_on(pipeline.destination()).await;
            view.decide_with(LifecycleCommand::Forget, facts)
                .await
                .map_err(|error| error.during(format!("forget {}", pipeline.name)))?;
        }
        routes.push((
            pipeline_ownership::acquire_or_fail(
                &route.local,
                &format!("forget {}", pipeline.name),
            )?,
            route,
        ));
    }
    // The reader of a promoted primary has the name of its pipeline.
    let alone = config
        .backup_pipelines
        .iter()
        .map(|pipeline| &pipeline.name)
        .filter(|name| config.pipelines.iter().all(|one| one.name != **name));
    for name in config
        .object_pipelines
        .iter()
        .map(|pipeline| &pipeline.name)
        .chain(alone)
    {
        owned.push(
            pipeline_ownership::acquire(&StateDir::new(&config.state_dir, name))?
                .ok_or_else(|| runs(name))?,
        );
    }
    let sources: Vec<_> = config.sources().collect();
    for pipeline in &sources {
        if let Ok(log) = source_readers::ReadOnlyJournal::of(config, pipeline)
            && let Ok(Some(_)) = Box::pin(find_damage_without_replica(
                config,
                pipeline,
                Witnesses::Journal,
            ))
            .await
        {
            return Err(held(&pipeline.name, &log));
        }
    }
    let readers = sources
        .iter()
        .map(|pipeline| (&*pipeline.reader, &*pipeline.name));
    for (name, pipeline) in config
        .names()
        .into_iter()
        .map(|name| (name, name))
        .chain(readers)
    {
        if !folders.contains_key(name) {
            folders.insert(name, lock(config, name, pipeline)?);
        }
    }
    let unshared = folders.values().filter(|folder| folder.others.is_empty());
    let journals: Vec<_> = unshared
        .flat_map(|folder| folder.local.journals())
        .collect();
    if !journals.is_empty() {
        confirm(&journals)?;
    }

    let mut done = Vec::new();
    for (ownership, route) in &routes {
        let pipeline = &route.pipeline;
        let others = &folders[&*route.pipeline.reader].others;
        release(&route.sink, &route.id, ownership.owner(), None).await?;
        let topics = "the topics stay, with all captured data; delete them with Kafka's tools if they hold secrets";
        let slot = if others.is_empty() {
            let dropped = route
                .source
                .slot
                .as_ref()
                .map(|_| "dropped its replication slot".to_owned());
            drop_slot(config, route, false).await.or(dropped)
        } else {
            Some(format!(
                "kept the journal and any slot of reader {} for: {}; they go when `forget` names all their pipelines",
                pipeline.reader,
                others.join(", ")
            ))
        };
        let notes = [
            Some(format!("removed its records from {}", route.sink.place)),
            pipeline.dst.is_topic().then(|| topics.to_owned()),
            slot,
        ];
        done.extend(
            notes
                .into_iter()
                .flatten()
                .map(|what| (pipeline.name.clone(), what)),
        );
    }
    for pipeline in config
        .backup_pipelines
        .iter()
        .filter(|one| folders[&*one.reader].others.is_empty())
    {
        if let Some(slot) = config.open_source(pipeline)?.slot {
            done.extend(
                slot.remove()
                    .await?
                    .into_iter()
                    .map(|found| (pipeline.name.clone(), found.what)),
            );
        }
    }
    for (
        name,
        PipelineStateFolder {
            pipeline,
            local,
            others,
            ..
        },
    ) in &folders
    {
        for journal in local.journals().into_iter().filter(|_| !others.is_empty()) {
            cursors(config).try_for_each(|cursor| {
                JournalReaderCursor::remove(&LocalJournalDisk::at(&journal), &cursor)
            })?;
        }
        if (others.is_empty() || name == pipeline) && local.dir().is_dir() {
            done.push(((*pipeline).to_owned(), clear(local, !others.is_empty())?));
        }
    }
    Ok(done)
}

fn held(name: &str, log: &source_readers::ReadOnlyJournal) -> Error {
    Error::config(format!(
        "cannot forget {name}: the brake holds it, and its journal may have the only state from before the damage; \
         first run `restore` and then `resume`, or move {} elsewhere",
        log.folder.display()
    ))
}

/// Finds out who else needs the folder `name`. If nobody does, locks its journal.
fn lock<'c>(config: &Config, name: &str, pipeline: &'c str) -> Result<PipelineStateFolder<'c>> {
    let local = StateDir::new(&config.state_dir, name);
    let staying = config
        .unselected
        .iter()
        .filter(|other| other.reader == name || other.name == name);
    let mut others: BTreeSet<_> = staying.map(|other| other.name.clone()).collect();
    for journal in local.journals() {
        // The journal also knows the pipelines of other files.
        others.extend(
            JournalReaderCursor::all(&LocalJournalDisk::at(&journal))?
                .into_iter()
                .map(|cursor| cursor.name),
        );
        others.retain(|other| cursors(config).all(|own| own != *other));
    }
    let is_written = |_| {
        Error::config(format!(
            "cannot forget {pipeline}: a process writes its journal; stop it first"
        ))
    };
    let _journal = if others.is_empty() {
        local.lock_journals().map_err(is_written)?
    } else {
        Vec::new()
    };
    Ok(PipelineStateFolder {
        pipeline,
        local,
        others: others.into_iter().collect(),
        _journal,
    })
}

/// Returns the names under which the chosen pipelines read journals. An unfinished restore or replay goes with them.
fn cursors(config: &Config) -> impl Iterator<Item = String> {
    config.names().into_iter().flat_map(|name| {
        [
            name.to_owned(),
            history_writer::name(name, "restore"),
            history_writer::name(name, "replay"),
        ]
    })
}

/// Removes a pipeline's folder. Keeps the items that driftless has replaced, which may exist nowhere else. Returns
/// a sentence about what was removed.
fn clear(local: &StateDir, keeps_journal: bool) -> Result<String> {
    let folder = local.dir();
    let failed = |error: io::Error| {
        Error::config(format!("cannot remove {}", folder.display())).because(error)
    };
    let journals = local.journals();
    let has_journal = !journals.is_empty();
    let mut kept = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if keeps_journal && journals.contains(&entry.path()) {
            continue;
        }
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == driftless_core::git_ignore::FILE {
            continue;
        }
        if replaced_items::is_saved_entry(&name) {
            kept.push(name);
        } else if entry.path().is_dir() {
            fs::remove_dir_all(entry.path()).map_err(failed)?;
        } else {
            fs::remove_file(entry.path()).map_err(failed)?;
        }
    }
    if has_journal && keeps_journal {
        return Ok(format!("removed its own files from {}", folder.display()));
    }
    let journal = if has_journal {
        ", with its journal"
    } else {
        ""
    };
    let removed = format!("removed its folder {}{journal}", folder.display());
    if !kept.is_empty() {
        kept.sort();
        return Ok(format!(
            "{removed}, except {}: that may be the only copy of items that driftless has replaced",
            kept.join(", ")
        ));
    }
    fs::remove_dir_all(folder).map_err(failed)?;
    Ok(removed)
}
