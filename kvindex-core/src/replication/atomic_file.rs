//! Replaces files atomically and durably.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::Path;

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
    let mut file = File::create(&temporary)?;
    let written = write(&mut file)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    // The rename is durable only after the folder is synced.
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(written)
}
