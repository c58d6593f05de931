//! `forget`: removes everything that driftless keeps for pipelines that will not run again.
//!
//! Invariant: all pipelines are checked before anything is removed, because they may share a journal.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;

use driftless_core::error::{Error, Result};
use driftless_journal::{Cursor, Folder};

use crate::config::{Config, Pipeline};
use crate::ops::local::Local;
use crate::ops::owner::{self, Ownership};
use crate::ops::promote::Source;
use crate::ops::promote::seal::{drop_slot, release};
use crate::ops::route::Route;
use crate::ops::{replaced, shared, status, unchosen_readers};

/// A pipeline that no process runs. No process can start it while this value lives.
struct Idle<'c> {
    pipeline: &'c Pipeline,
    route: Route,
    ownership: Ownership,
    /// The journal's lock, which keeps `capture` from writing. `None` if this pipeline removes no journal.
    journal: Option<File>,
    /// The pipelines that still need the slot and the journal.
    others: Vec<String>,
}

/// Removes each pipeline's records at the destination, its slot, and its local folder, whose journal may hold the
/// cluster's private keys. The copied data stays. Returns pairs of a pipeline's name and a sentence about what was
/// removed.
///
/// # Errors
/// Config, while a process runs one of the pipelines.
pub async fn forget(config: &Config) -> Result<Vec<(String, String)>> {
    let mut all = Vec::new();
    for pipeline in &config.pipelines {
        all.push(idle(config, pipeline).await?);
    }
    let mut objects = Vec::new();
    for pipeline in &config.object_pipelines {
        let (name, local) = (&pipeline.name, Local::new(&config.state_dir, &pipeline.name));
        let runs = || Error::config(format!("cannot forget {name}: a process runs this pipeline; stop it first"));
        objects.push((name, owner::acquire(&local)?.ok_or_else(runs)?, local));
    }
    let mut done = Vec::new();
    for Idle { pipeline, route, ownership, others, .. } in &all {
        release(route, ownership.owner()).await?;
        done.push((pipeline.name.clone(), format!("removed its records from {}", route.sink.place)));
        let stays = "the topics stay, with all captured data; delete them with Kafka's tools if they hold secrets";
        done.extend(pipeline.dst.is_topic().then(|| (pipeline.name.clone(), stays.to_owned())));
        let slot = if others.is_empty() {
            drop_slot(config, pipeline, route, Source::Answers).await
        } else {
            Some(format!("kept the journal and any slot of reader {} for: {}", pipeline.reader, others.join(", ")))
        };
        done.extend(slot.map(|what| (pipeline.name.clone(), what)));
    }
    for Idle { pipeline, route, journal, others, .. } in &all {
        if journal.is_some() {
            done.push((
                pipeline.name.clone(),
                clear(&Local::new(&config.state_dir, &pipeline.reader), Journal::Remove)?,
            ));
        } else if shared::folder(config, pipeline).is_dir() {
            Cursor::remove(&Folder::at(&shared::folder(config, pipeline)), &pipeline.name)?;
        }
        let is_cleared = all.iter().any(|idle| idle.journal.is_some() && idle.pipeline.reader == pipeline.name);
        if !is_cleared {
            let journal =
                if others.is_empty() || pipeline.reader != pipeline.name { Journal::Remove } else { Journal::Keep };
            done.push((pipeline.name.clone(), clear(&route.local, journal)?));
        }
    }
    for (name, _ownership, local) in objects {
        done.push((name.clone(), clear(&local, Journal::Remove)?));
    }
    Ok(done)
}

/// Checks that a pipeline may be removed, and keeps other processes from running it.
async fn idle<'c>(config: &Config, pipeline: &'c Pipeline) -> Result<Idle<'c>> {
    let (name, route) = (&pipeline.name, Route::open(config, pipeline)?);
    let refused = |why: &str| Error::config(format!("cannot forget {name}: {why}"));
    route.refuse_other_sides()?;
    let others = other_readers(config, pipeline)?;
    if status::is_running(&route).await? {
        return Err(refused("a process runs this pipeline; stop it first"));
    }
    let ownership = owner::acquire_or_fail(&route.local, &format!("forget {name}"))?;
    // Of the pipelines that share a journal, the first removes it.
    let is_first =
        config.pipelines.iter().find(|one| one.reader == pipeline.reader).is_some_and(|one| one.name == *name);
    let journal = if is_first && others.is_empty() {
        Local::new(&config.state_dir, &pipeline.reader).lock_journal()
    } else {
        Ok(None)
    };
    let journal = journal.map_err(|_| refused("a process writes its journal; stop it first"))?;
    Ok(Idle { pipeline, route, ownership, journal, others })
}

/// Returns the pipelines that stay, and share the reader of `pipeline`. The journal also knows those of other files.
fn other_readers(config: &Config, pipeline: &Pipeline) -> Result<Vec<String>> {
    let mut names: BTreeSet<_> = unchosen_readers(config, pipeline).into_iter().map(str::to_owned).collect();
    let folder = shared::folder(config, pipeline);
    if folder.is_dir() {
        // An unfinished restore or replay goes with its pipeline.
        let is_chosen = |name: &str| {
            config.names().iter().any(|one| matches!(name.strip_prefix(one), Some("" | "-restore" | "-replay")))
        };
        names.extend(
            Cursor::all(&Folder::at(&folder))?.into_iter().map(|cursor| cursor.name).filter(|name| !is_chosen(name)),
        );
    }
    Ok(names.into_iter().collect())
}

/// What becomes of a journal in the folder of a removed pipeline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Journal {
    Keep,
    Remove,
}

/// Removes a pipeline's folder. Keeps `replaced.jsonl`, because the items in that file may exist nowhere else. Returns
/// a sentence about what was removed.
fn clear(local: &Local, journal: Journal) -> Result<String> {
    let folder = local.dir();
    let failed = |error: io::Error| Error::config(format!("cannot remove {}", folder.display())).because(error);
    let (mut kept, has_journal) = ("", local.file(shared::FOLDER).exists());
    for entry in fs::read_dir(folder).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if journal == Journal::Keep && entry.file_name() == shared::FOLDER {
            continue;
        }
        if entry.file_name() == replaced::FILE {
            kept = replaced::FILE;
        } else if entry.path().is_dir() {
            fs::remove_dir_all(entry.path()).map_err(failed)?;
        } else {
            fs::remove_file(entry.path()).map_err(failed)?;
        }
    }
    if has_journal && journal == Journal::Keep {
        return Ok(format!("removed its own files from {}", folder.display()));
    }
    let journal = if has_journal { ", with its journal" } else { "" };
    let removed = format!("removed its folder {}{journal}", folder.display());
    if !kept.is_empty() {
        return Ok(format!("{removed}, except {kept}: it may be the only copy of items that driftless has replaced"));
    }
    fs::remove_dir(folder).map_err(failed)?;
    Ok(removed)
}
