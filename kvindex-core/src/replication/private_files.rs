//! Keeps stored data private to its owner, because block hashes can reveal prompts.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

pub(crate) const FOLDER_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
/// The permission bits of the group and of all other users.
const SHARED_BITS: u32 = 0o077;
const ROOT: u32 = 0;

/// Opens a file, which is private if the options create it.
///
/// If root runs a command such as `kvindex cluster recover` on a node's directory, the file goes to
/// the owner of its folder. The node could otherwise not read it.
pub(crate) fn open_private(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.mode(FILE_MODE).open(path)?;
    if file.metadata()?.uid() == ROOT
        && let Some(folder) = path.parent().and_then(|folder| folder.metadata().ok())
        && folder.uid() != ROOT
    {
        ignore_refusal(fchown(&file, Some(folder.uid()), Some(folder.gid())))?;
    }
    Ok(file)
}

/// Takes all permissions on a file or folder from other users. Leaves a folder's content alone.
///
/// # Errors
/// Returns an I/O error, unless the path has another owner or its file system has no permissions.
pub fn make_private(path: &Path) -> io::Result<()> {
    let mode = path.metadata()?.mode();
    if mode & SHARED_BITS == 0 {
        return Ok(());
    }
    let private = Permissions::from_mode(mode & !SHARED_BITS);
    ignore_refusal(fs::set_permissions(path, private))
}

/// Like [`make_private`], and also for everything in a folder. Follows no link inside it.
///
/// # Errors
/// See [`make_private`].
pub fn make_tree_private(path: &Path) -> io::Result<()> {
    make_private(path)?;
    if !path.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if !entry.file_type()?.is_symlink() {
            make_tree_private(&entry.path())?;
        }
    }
    Ok(())
}

/// A volume may belong to another user and be shared through its group, as in Kubernetes. Its
/// owner then decides about the permissions.
fn ignore_refusal(result: io::Result<()>) -> io::Result<()> {
    use io::ErrorKind::{PermissionDenied, Unsupported};
    match result {
        Err(error) if matches!(error.kind(), PermissionDenied | Unsupported) => Ok(()),
        result => result,
    }
}
