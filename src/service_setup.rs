//! `init --service`: lets the packaged systemd service use a new configuration.
//!
//! The unit runs as the user `driftless`, and may write only to its state folder. A cluster on this machine can be read
//! only by the owner of its files, so the service then runs as that user.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_core::yaml::yaml_tree;
use driftless_teleport::init::SERVICE_STATE_DIR;
use percent_encoding::percent_decode_str;
use serde_json::Value;

/// The configuration that the unit names.
pub(crate) const CONFIG: &str = "/etc/driftless/clone.yaml";
pub(crate) const DROP_IN: &str = "/etc/systemd/system/driftless.service.d/init.conf";

/// What the service needs for one configuration.
pub(crate) struct ServiceSetup {
    /// The user and the group of the service.
    owner: (u32, u32),
    /// The folders that it writes, besides its own.
    written: BTreeSet<PathBuf>,
}

impl ServiceSetup {
    /// Reads the configuration `text`. Changes nothing.
    ///
    /// # Errors
    /// Config, unless root runs this on a machine with the package.
    pub(crate) fn of(text: &str) -> Result<Self> {
        let refused = |why: &str| Error::config(format!("cannot use `--service`: {why}"));
        let state = std::fs::metadata(SERVICE_STATE_DIR).map_err(|_| {
            refused(&format!(
                "{SERVICE_STATE_DIR} is missing; install the package"
            ))
        })?;
        if !rustix::process::geteuid().is_root() {
            return Err(refused("only root can set the service up; use sudo"));
        }

        let top = yaml_tree::parse(CONFIG, text)?.value.json();
        let pipelines = top["pipelines"]
            .as_array()
            .map_or(std::slice::from_ref(&top), Vec::as_slice);
        let mut owner = None;
        let mut written = BTreeSet::new();
        for pipeline in pipelines {
            let source = folder(&pipeline["src"]);
            owner = owner.or_else(|| source.as_ref()?.metadata().ok());
            // After a failover, the source becomes the replica.
            written.extend(source.filter(|_| !pipeline["dst"].is_null()));
            written.extend(
                ["dst", "backup"]
                    .iter()
                    .filter_map(|key| folder(&pipeline[key])),
            );
        }
        let owner = owner.map_or((state.uid(), state.gid()), |found| {
            (found.uid(), found.gid())
        });

        let is_used =
            std::fs::read_dir(SERVICE_STATE_DIR).is_ok_and(|mut entries| entries.next().is_some());
        if is_used && owner.0 != state.uid() {
            return Err(refused(&format!(
                "{SERVICE_STATE_DIR} has the files of another user; stop the service, and run `chown -R {}:{} {SERVICE_STATE_DIR}`",
                owner.0, owner.1
            )));
        }
        if written
            .iter()
            .any(|folder| folder.to_string_lossy().contains(char::is_control))
        {
            return Err(refused("the name of a folder has a control character"));
        }
        Ok(Self { owner, written })
    }

    /// Gives the state folder, the `private` files and the new folders to the service's user, and writes [`DROP_IN`].
    ///
    /// # Errors
    /// Config, if the system refuses a step. It can be repeated.
    pub(crate) fn apply(&self, private: &[&Path]) -> Result<()> {
        self.try_apply(private)
            .map_err(|error| Error::config("cannot set the service up").because(error))
    }

    fn try_apply(&self, private: &[&Path]) -> io::Result<()> {
        let (user, group) = self.owner;
        chown(SERVICE_STATE_DIR, Some(user), Some(group))?;
        for file in private.iter().filter(|file| file.exists()) {
            chown(file, Some(user), Some(group))?;
        }

        let mut text = format!("# Written by driftless.\n[Service]\nUser={user}\n");
        for folder in &self.written {
            let missing = Vec::from_iter(folder.ancestors().take_while(|above| !above.exists()));
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(folder)?;
            for new in missing {
                chown(new, Some(user), Some(group))?;
            }
            let quoted = folder
                .to_string_lossy()
                .replace('\\', r"\\")
                .replace('"', "\\\"")
                .replace('%', "%%");
            text += &format!("ReadWritePaths=\"{quoted}\"\n");
        }

        let drop_in = Path::new(DROP_IN);
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(drop_in.parent().unwrap_or(drop_in))?;
        std::fs::write(drop_in, text)?;
        std::fs::set_permissions(drop_in, Permissions::from_mode(0o644))
    }
}

/// Returns the folder of this machine that the keys of a side or of a backup name.
fn folder(keys: &Value) -> Option<PathBuf> {
    let path = match keys["uri"].as_str() {
        Some(uri) => {
            let path = uri.strip_prefix("file://")?.split('?').next()?;
            percent_decode_str(path).decode_utf8().ok()?.into_owned()
        }
        None => keys["path"]
            .as_str()
            .or(keys["data_dir"].as_str())?
            .to_owned(),
    };
    Some(PathBuf::from(path)).filter(|path| path.is_absolute())
}
