//! Replaces files atomically and creates folders, both durably and [private](super::private_files).
//!
//! `tempfile`'s `persist` would not do: it syncs neither the file nor its folder, and each crash
//! would leave another temporary file.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::private_files::{FOLDER_MODE, open_private};

/// Atomically creates or replaces the file at `path`. After a crash, the file has either its old or
/// its new content. `write` fills a temporary file whose path is `path` plus `.tmp`.
///
/// # Errors
/// Returns the first I/O error, including any from `write`. If the temporary file could not be
/// written, the old file is unchanged.
pub fn replace_file<T>(
    path: &Path,
    write: impl FnOnce(&mut File) -> io::Result<T>,
) -> io::Result<T> {
    let mut temporary = OsString::from(path);
    temporary.push(".tmp");
    let mut file = open_private(
        File::options().write(true).create(true).truncate(true),
        temporary.as_ref(),
    )?;
    let written = write(&mut file)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    flush_name(path)?;
    Ok(written)
}

/// Creates a folder and its missing parents, so that they survive a power loss.
///
/// # Errors
/// Returns the first I/O error.
pub fn create_folder(path: &Path) -> io::Result<()> {
    let is_missing = |folder: &&Path| !folder.as_os_str().is_empty() && !folder.exists();
    let missing: Vec<_> = path.ancestors().take_while(is_missing).collect();
    DirBuilder::new()
        .recursive(true)
        .mode(FOLDER_MODE)
        .create(path)?;
    missing.into_iter().try_for_each(flush_name)
}

/// Makes a new name durable, by syncing the folder that contains it.
fn flush_name(path: &Path) -> io::Result<()> {
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}
