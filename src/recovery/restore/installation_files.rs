//! Restores the files of a backup, with the addresses of the restored cluster in its two configurations.
//!
//! The files are first *staged* in a private folder. So the restore can use a certificate that only the backup has, and
//! still write nothing before its last check has passed.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use driftless_backup::{BackedUpFile, BackupContentKind, DownloadedJournal};
use driftless_core::error::{Error, Result};
use driftless_core::git_ignore;
use driftless_core::symlink_safe_path::SymlinkSafePath;
use driftless_core::yaml::ProcessEnvironment;
use driftless_lifecycle::ConfiguredSite;
use driftless_teleport::init::{
    BackedUpOwnConfig, BackedUpTeleportConfig, MovedFiles, RestoredMember, RestoredMemberKind,
    RestoredStores, below,
};
use tempfile::TempDir;

use super::members::{PlannedMember, PlannedMembers};
use super::request::{RestoreEvent, RestoreObserver, RestoredPlaces};
use crate::backup::extra_file_backup::{self, FileOwner};
use crate::config::{self, AnyPipeline, Config};
use crate::service_setup::{self, ServiceSetup};

/// Files in these folders belong to the system's packages, so the new machine's own version stays.
const PACKAGED: [&str; 3] = ["/lib", "/usr", "/etc/ssl/certs"];

/// The files of a backup.
pub(super) struct BackedUpFiles {
    files: Vec<BackedUpFile>,
    /// The name of the pipeline that has backed them up.
    pipeline: String,
    staging: TempDir,
    /// The path of the cluster's `teleport.yaml`, and its contents.
    pub teleport: Option<(PathBuf, BackedUpTeleportConfig)>,
    /// The same for driftless's own configuration.
    own: Option<(PathBuf, BackedUpOwnConfig)>,
}

impl BackedUpFiles {
    pub(super) fn stage(download: &DownloadedJournal) -> Result<Self> {
        let staging = tempfile::Builder::new()
            .prefix("driftless-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map_err(|error| {
                Error::config("cannot create a temporary folder; set TMPDIR").because(error)
            })?;
        let files = Vec::from_iter(download.files.values().cloned());
        for file in &files {
            extra_file_backup::restore(file, staging.path(), None)?;
        }

        let pipeline = download.last.origin.pipeline.clone();
        let own = files.iter().find_map(|file| {
            Some((
                file.path.clone(),
                BackedUpOwnConfig::parse(&file.contents, &pipeline)?,
            ))
        });
        Ok(Self {
            files,
            pipeline,
            staging,
            teleport: None,
            own,
        })
    }

    /// Finds the `teleport.yaml` of `site`. For any other destination, the standby's file stands in for the cluster's:
    /// driftless may have run in the standby's region.
    pub(super) fn select_teleport_config(&mut self, site: Option<ConfiguredSite>) {
        let standby = self
            .own
            .as_ref()
            .and_then(|(path, own)| own.standby_file(path));
        let site_of = |path: &PathBuf| {
            if Some(path) == standby.as_ref() {
                ConfiguredSite::Dst
            } else {
                ConfiguredSite::Src
            }
        };

        let all = self.files.iter();
        self.teleport = all
            .filter(|file| site.is_none_or(|site| site == site_of(&file.path)))
            .filter_map(|file| {
                Some((
                    file.path.clone(),
                    BackedUpTeleportConfig::parse(&file.contents)?,
                ))
            })
            .min_by_key(|(path, _)| site_of(path) == ConfiguredSite::Dst);
    }

    pub(super) fn teleport_config(&self) -> Option<&BackedUpTeleportConfig> {
        self.teleport.as_ref().map(|(_, teleport)| teleport)
    }

    pub(super) fn into_staging(self) -> TempDir {
        self.staging
    }

    /// Returns the staged files that this machine lacks.
    fn staged(&self) -> MovedFiles<'_> {
        let paths = self.files.iter().map(|file| file.path.as_path());
        MovedFiles {
            root: self.staging.path(),
            paths: paths.filter(|path| !path.exists()).collect(),
        }
    }

    /// Returns `uri` with the staged copy of each file that it names, and that this machine lacks.
    pub(super) fn with_staged_paths(&self, uri: &str) -> String {
        self.staged().apply_to(uri)
    }

    /// Reads the configuration in the backup. Returns it with the `state_dir` and the permissions of `bare`, and its
    /// pipeline of this backup.
    pub(super) fn load_configuration(&self, bare: &Config) -> Result<(Config, AnyPipeline)> {
        let Some((path, own)) = &self.own else {
            return Err(Error::config(
                "the backup has no configuration of driftless, so `src` and `dst` are unknown",
            )
            .with_remedy("To name yours, add", "-c FILE")
            .with_remedy("To name the backend, add", "--to URI"));
        };

        let staged = below(self.staging.path(), path);
        let text = own.with_moved_inputs(&self.staged());
        let mut config = config::parse(&staged.display().to_string(), &text, &ProcessEnvironment)
            .map_err(|error| error.during("read the configuration in the backup"))?;
        config.state_dir.clone_from(&bare.state_dir);
        config.has_temporary_state_dir = bare.has_temporary_state_dir;
        config.permissions = bare.permissions;
        config.own_files = self.files.iter().map(|file| file.path.clone()).collect();

        let written = config.sources().find(|one| one.name == self.pipeline);
        let written = written.ok_or_else(|| {
            Error::corrupt("the configuration in the backup lacks its own pipeline")
        })?;
        Ok((config, written))
    }

    /// Tells the operator of the files that the restore leaves out.
    pub(super) fn mention(&self) {
        if !self.files.is_empty() {
            let paths = Vec::from_iter(
                self.files
                    .iter()
                    .map(|file| file.path.display().to_string()),
            );
            tracing::info!(
                "the backup also has {}; `--files-to DIR` restores files",
                paths.join(", ")
            );
        }
    }

    /// Returns those of the `configured` files that this machine has lost.
    pub(super) fn select_missing(&self, configured: &[PathBuf]) -> PlannedFiles {
        let is_lost = |file: &&BackedUpFile| configured.contains(&file.path) && !file.path.exists();
        let root = Path::new("/");
        PlannedFiles {
            root: root.to_owned(),
            files: self.files.iter().filter(is_lost).cloned().collect(),
            places: RestoredPlaces {
                data_dir: self
                    .teleport_config()
                    .map(|teleport| teleport.data_dir(root)),
                ..RestoredPlaces::default()
            },
            stores: self
                .teleport_config()
                .map(LocalStores::of)
                .unwrap_or_default(),
        }
    }

    /// Returns all files, to be restored below `root`.
    pub(super) fn select_all(&self, root: PathBuf) -> PlannedFiles {
        let is_packaged = |path: &Path| PACKAGED.iter().any(|folder| path.starts_with(folder));
        let mut files = self.files.clone();
        files.retain(|file| !(is_packaged(&file.path) && below(&root, &file.path).exists()));
        PlannedFiles {
            root,
            files,
            ..PlannedFiles::default()
        }
    }

    /// Gives both configurations in `planned` the addresses of the restored cluster. `state` is the URI that the
    /// operator has named, and `site` is set if the old configuration has that address already.
    ///
    /// # Errors
    /// Config, if a configuration cannot be edited.
    pub(super) fn fit(
        &self,
        planned: &mut PlannedFiles,
        state: Option<&str>,
        site: Option<ConfiguredSite>,
        members: &PlannedMembers,
    ) -> Result<()> {
        let root = planned.root.clone();
        let stores = RestoredStores {
            files: MovedFiles {
                root: &root,
                paths: BTreeSet::from_iter(self.files.iter().map(|file| file.path.as_path())),
            },
            state,
            side: site.map(|site| match site {
                ConfiguredSite::Src => "src",
                ConfiguredSite::Dst => "dst",
            }),
            members: members.0.iter().filter_map(describe_member).collect(),
        };
        let failed = |path: &Path, error: Error| {
            error.during(format!("fit {} to the new addresses", path.display()))
        };

        if let Some((path, teleport)) = &self.teleport {
            let fitted = teleport
                .fitted(&stores)
                .map_err(|error| failed(path, error))?;
            if let Some(fitted) = BackedUpTeleportConfig::parse(fitted.as_bytes()) {
                planned.stores = LocalStores::of(&fitted);
            }
            planned.replace(path, fitted);
            planned.places.teleport_config = Some(below(&root, path));
            planned.places.data_dir = Some(teleport.data_dir(&root));
        }
        if let Some((path, own)) = &self.own {
            let fitted = own.fitted(&stores, self.teleport_config());
            planned.replace(path, fitted.map_err(|error| failed(path, error))?);
            planned.places.driftless_config = Some(below(&root, path));
        }
        Ok(())
    }
}

fn describe_member(member: &PlannedMember) -> Option<RestoredMember<'_>> {
    let (location, _) = member.to.as_ref()?;
    let kind = match member.kind {
        BackupContentKind::Events => RestoredMemberKind::Events,
        BackupContentKind::Objects(_) if member.is_recordings() => RestoredMemberKind::Recordings,
        BackupContentKind::Objects(_) => RestoredMemberKind::OtherObjects,
    };
    Some(RestoredMember {
        name: &member.name,
        kind,
        location,
    })
}

/// The folders of this machine in which the restored server keeps its data. They need not be in its `data_dir`.
#[derive(Default)]
struct LocalStores {
    folders: Vec<PathBuf>,
    /// The one among them that has the SQLite database.
    sqlite: Option<PathBuf>,
}

impl LocalStores {
    fn of(teleport: &BackedUpTeleportConfig) -> Self {
        Self {
            folders: teleport.local_folders(),
            sqlite: teleport.sqlite_folder(),
        }
    }
}

/// Creates what is missing of `folder`, for `owner`. Audit logs and recordings get the owner of their folder.
fn create_folder(folder: &Path, (user, group): FileOwner) -> io::Result<()> {
    let missing = Vec::from_iter(folder.ancestors().take_while(|above| !above.exists()));
    for new in missing.into_iter().rev() {
        if let Some((parent, name)) = new.parent().zip(new.file_name()) {
            SymlinkSafePath::make(parent, &format!("{}/", name.display()))?;
            lchown(new, Some(user), Some(group))?;
        }
    }
    Ok(())
}

/// Gives `owner` the files that root has created for the SQLite database in `folder`. Does not open them, because
/// closing a file would release this process's locks on it.
fn change_database_owner(folder: &Path, (user, group): FileOwner) -> io::Result<()> {
    for name in [
        "sqlite.db",
        "sqlite.db-journal",
        "sqlite.db-shm",
        "sqlite.db-wal",
        ".gitignore",
    ] {
        let path = folder.join(name);
        let found = path.symlink_metadata();
        if found.is_ok_and(|found| found.is_file() && found.uid() == 0 && found.nlink() == 1) {
            lchown(path, Some(user), Some(group))?;
        }
    }
    Ok(())
}

fn cannot_hand_over(folder: &Path, error: io::Error) -> Error {
    Error::config(format!(
        "cannot give {} to the owner of `data_dir`",
        folder.display()
    ))
    .because(error)
}

/// The files that a restore writes.
#[derive(Default)]
pub(super) struct PlannedFiles {
    root: PathBuf,
    files: Vec<BackedUpFile>,
    pub places: RestoredPlaces,
    stores: LocalStores,
}

impl PlannedFiles {
    /// Gives the file at `path` a new `text`, and keeps the original beside it.
    fn replace(&mut self, path: &Path, text: String) {
        let Some(file) = self
            .files
            .iter_mut()
            .find(|file| file.path == path && file.contents != text.as_bytes())
        else {
            return;
        };
        let original = BackedUpFile {
            path: path.with_added_extension("orig"),
            ..file.clone()
        };

        file.contents = text.into_bytes();
        // The new addresses may have passwords.
        file.mode &= 0o640;
        self.files.push(original);
    }

    pub(super) fn refuse_conflicts(&self) -> Result<()> {
        let taken = self
            .files
            .iter()
            .filter(|file| extra_file_backup::is_place_taken(file, &self.root));
        let taken =
            Vec::from_iter(taken.map(|file| below(&self.root, &file.path).display().to_string()));
        if taken.is_empty() {
            return Ok(());
        }
        Err(Error::config(format!(
            "cannot restore {}: another file is there; nothing was changed, so move it away, and try again",
            taken.join(", ")
        ))
        .with_remedy("To keep it as NAME.replaced, add", "--force"))
    }

    pub(super) fn list(&self, observer: &mut impl RestoreObserver) -> Result<()> {
        self.files.iter().try_for_each(|file| {
            let path = below(&self.root, &file.path);
            observer.report(RestoreEvent::File(
                &path,
                extra_file_backup::restored_mode(file),
            ))
        })
    }

    pub(super) fn write(&self, observer: &mut impl RestoreObserver) -> Result<()> {
        self.write_quietly()?;
        self.report_written(observer)
    }

    pub(super) fn write_quietly(&self) -> Result<()> {
        let owner = extra_file_backup::find_server_owner(
            self.places.data_dir.as_ref().unwrap_or(&self.root),
        );
        for file in &self.files {
            extra_file_backup::restore(file, &self.root, owner)?;
        }

        if let Some(owner) = self.unprivileged_owner() {
            for folder in &self.stores.folders {
                create_folder(folder, owner).map_err(|error| cannot_hand_over(folder, error))?;
            }
        }

        // It gets the audit log and the recordings, and any folder other than `/` may be inside a checkout.
        if let Some(data_dir) = &self.places.data_dir
            && let Ok(inside) = data_dir.strip_prefix(&self.root)
            && self.root != Path::new("/")
        {
            git_ignore::ignore_prefix(&self.root, &inside.to_string_lossy()).map_err(|error| {
                Error::config(format!("cannot write to {}", self.root.display())).because(error)
            })?;
        }
        Ok(())
    }

    /// Returns the owner of `data_dir`, if root runs this, and Teleport runs as another user.
    fn unprivileged_owner(&self) -> Option<FileOwner> {
        let owner = extra_file_backup::find_server_owner(self.places.data_dir.as_ref()?);
        owner.filter(|(user, _)| *user != 0)
    }

    /// Lets the server open the SQLite database that the restore has written.
    pub(super) fn hand_over_database(&self) -> Result<()> {
        let Some((folder, owner)) = self.stores.sqlite.as_ref().zip(self.unprivileged_owner())
        else {
            return Ok(());
        };
        change_database_owner(folder, owner).map_err(|error| cannot_hand_over(folder, error))
    }

    pub(super) fn report_written(&self, observer: &mut impl RestoreObserver) -> Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }
        observer.report(RestoreEvent::FilesWritten(self.files.len()))
    }

    /// Prepares the packaged service for the restored configuration, if that is the service's. Returns whether it has.
    pub(super) fn set_up_service(&self) -> bool {
        let path = Path::new(service_setup::CONFIG);
        let Some(file) = self
            .files
            .iter()
            .find(|file| below(&self.root, &file.path) == path)
        else {
            return false;
        };

        let mut private = vec![path.to_owned()];
        if let Ok(config) = config::load(path) {
            private.extend(
                config
                    .referenced_files
                    .into_iter()
                    .chain(config.standby.file),
            );
        }
        private.retain(|path| self.files.iter().any(|file| file.path == *path));

        let private = Vec::from_iter(private.iter().map(PathBuf::as_path));
        let applied = ServiceSetup::of(&String::from_utf8_lossy(&file.contents))
            .and_then(|setup| setup.apply(&private));
        applied
            .inspect_err(|error| tracing::debug!(%error, "the packaged service is not set up"))
            .is_ok()
    }
}
