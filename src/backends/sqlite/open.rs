//! Checks the configured path of a SQLite backend, before driftless opens the database.
//!
//! If the configured directory is wrong, `teleport backend clone` copies a new, empty backend, and reports success.
//! driftless reports an error that says where the database probably is. Only a destination's file may be missing.

use std::fs;
use std::path::Path;

use super::options::{Options, Role};
use super::reader::Reader;
use super::watch::Watch;
use crate::error::{Error, Fault, Result};

/// Checks the path of a backend and returns a reader of its file; `None` for a sink that does not exist yet.
pub fn locate(options: &Options, role: Role) -> Result<Option<Reader>> {
    check_path(&options.path)?;
    let file = options.file();
    match fs::metadata(&file) {
        Ok(meta) if !meta.is_file() => Err(Error::refused(format!(
            "open {}: it is not a file; `path` must be the directory that holds sqlite.db",
            file.display()
        ))),
        Ok(_) => {
            check_header(&file)?;
            Ok(Some(Reader::new(&file, options.busy_timeout, role == Role::Sink)))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => match role {
            Role::Sink => Ok(None),
            Role::Source => Err(Error::refused(format!(
                "open {}: there is no such file; `path` must be the directory that holds sqlite.db, usually \
                 <data_dir>/backend",
                file.display()
            ))),
        },
        Err(error) => {
            Err(Error::refused(format!("open {}: driftless has no access to it", file.display())).because(error))
        }
    }
}

/// Checks the path like [`locate`], but before the file is needed. Returns `None` if the file is missing or unusable:
/// that is no error yet, because its disk may be mounted later.
pub fn locate_early(options: &Options, role: Role) -> Result<Option<Reader>> {
    match locate(options, role) {
        Err(error) if error.fault() == Fault::Refused => Ok(None),
        located => located,
    }
}

/// Fails if `path` is Teleport's data directory, a file, or the directory with the identity of the Teleport process.
fn check_path(path: &Path) -> Result<()> {
    let meant = path.join("backend");
    if meant.join("sqlite.db").is_file() {
        return Err(Error::config(format!(
            "open {}: this is Teleport's data directory; its backend is {}, which is probably the path that was meant",
            path.display(),
            meant.display()
        )));
    }
    if path.is_file() {
        let directory = path.parent().unwrap_or(path);
        return Err(Error::config(format!(
            "open {}: `path` must be a directory, not a file; {} was probably meant",
            path.display(),
            directory.display()
        )));
    }
    let real = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if real.file_name().is_some_and(|name| name == "proc") {
        return Err(Error::config(format!(
            "open {}: it holds the identity of the Teleport process, which must never be copied; the backend is {}",
            path.display(),
            real.with_file_name("backend").display()
        )));
    }
    Ok(())
}

fn check_header(file: &Path) -> Result<()> {
    let signature = Watch::new(file).look().map_err(|error| {
        Error::refused(format!("open {}: driftless may not read it", file.display())).because(error)
    })?;
    if signature.is_database() {
        Ok(())
    } else {
        Err(Error::refused(format!("open {}: the file is not a SQLite database, or it is encrypted", file.display())))
    }
}
