//! The file with the key that encrypts the journals of a configuration from `init`.
//!
//! It is never beside the configuration, which people commit, and never in `state_dir`, which it protects. An existing
//! key is reused and never replaced, because journals may depend on it. Only `init` creates one: a service or a pod has
//! no place where it could keep a key apart from its journal.

use std::fs::{DirBuilder, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_core::git_ignore;
use driftless_core::yaml::variable_expansion::read_text;
use driftless_journal::JournalEncryptionKey;
use driftless_teleport::init::{SERVICE_STATE_DIR, is_for_service};
use tempfile::NamedTempFile;

/// The folder of the packaged service's key. The service cannot see home folders.
const SERVICE_FOLDER: &str = "/etc/driftless-keys";
const FILE: &str = "journal.key";

/// Where the key of a new configuration is.
pub(crate) struct JournalKeyFile {
    folder: PathBuf,
    is_for_service: bool,
}

impl JournalKeyFile {
    /// Chooses the place for the configuration `output`. Creates nothing.
    ///
    /// # Errors
    /// Config, if the user has no home folder.
    pub(crate) fn locate(output: Option<&Path>) -> Result<Self> {
        let is_for_service = is_for_service(output);
        let folder = if is_for_service {
            PathBuf::from(SERVICE_FOLDER)
        } else {
            data_home()?.join("driftless/keys")
        };
        Ok(Self {
            folder,
            is_for_service,
        })
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.folder.join(FILE)
    }

    /// Creates the key with mode 0600, unless it exists. Returns whether it is new.
    ///
    /// # Errors
    /// Config, if the file cannot be written, or if it exists and holds no key.
    pub(crate) fn create_if_missing(&self) -> Result<bool> {
        let path = self.path();
        let key = driftless_journal::generate_key()?;
        let is_new = path.symlink_metadata().is_err()
            && self.write(key.reveal()).map_err(|error| {
                Error::config(format!(
                    "cannot write the journal key to {}: {error}",
                    path.display()
                ))
            })?;

        let attempt = format!("use the journal key in {}", path.display());
        let text =
            read_text(&path).map_err(|why| Error::config(format!("cannot {attempt}: {why}")))?;
        JournalEncryptionKey::parse(&text).map_err(|error| error.during(attempt))?;
        Ok(is_new)
    }

    /// Returns false if another process has just written a key.
    fn write(&self, key: &str) -> io::Result<bool> {
        // The service's user must pass through a folder of root.
        let mode = if self.is_for_service { 0o755 } else { 0o700 };
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.folder)?;
        std::fs::set_permissions(&self.folder, Permissions::from_mode(mode))?;
        // A home folder or /etc may be a checkout, too.
        git_ignore::ignore_folder(&self.folder)?;

        let mut file = NamedTempFile::new_in(&self.folder)?;
        writeln!(file, "{key}")?;
        if self.is_for_service
            && let Ok(state_dir) = std::fs::metadata(SERVICE_STATE_DIR)
            && rustix::process::geteuid().is_root()
        {
            fchown(&file, Some(state_dir.uid()), Some(state_dir.gid()))?;
        }
        file.as_file().sync_all()?;
        match file.persist_noclobber(self.path()) {
            Ok(_) => std::fs::File::open(&self.folder)?.sync_all().map(|()| true),
            Err(refused) if refused.error.kind() == ErrorKind::AlreadyExists => Ok(false),
            Err(refused) => Err(refused.error),
        }
    }
}

/// Returns the user's folder for data. See <https://specifications.freedesktop.org/basedir-spec/latest/>.
fn data_home() -> Result<PathBuf> {
    let named = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from);
    let default = std::env::home_dir().map(|home| home.join(".local/share"));
    named
        .into_iter()
        .chain(default)
        .find(|folder| folder.is_absolute())
        .ok_or_else(|| {
            Error::config("cannot find a folder for the journal key; set XDG_DATA_HOME or HOME")
        })
}
