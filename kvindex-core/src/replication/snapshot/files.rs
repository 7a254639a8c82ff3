//! Stores snapshots as files. A new one is written under a temporary name and then renamed.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::store::{SnapshotFile, SnapshotStore};
use crate::replication::ShardId;
use crate::replication::atomic_file::create_folder;
use crate::replication::private_files::{make_tree_private, open_private};

/// Number of bytes between two flushes of a snapshot file. One large flush at the end would delay
/// the log's flushes.
const FLUSH_BYTES: u64 = 4 << 20;

/// Number in the name of the next temporary file. Names must be unique, because a shard can build
/// one snapshot while it receives another.
static NEXT_TEMPORARY: AtomicU64 = AtomicU64::new(0);

/// Stores snapshots as files `shard-N.snapshot` in one directory.
#[derive(Debug, Clone)]
pub struct FileSnapshotStore {
    folder: PathBuf,
    /// Handle of the directory, kept open so that committing a snapshot needs no new file
    /// descriptor.
    open_folder: Arc<File>,
}

impl FileSnapshotStore {
    /// Opens the store in `folder`. Creates the directory, and deletes temporary files of earlier
    /// processes.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created or cleaned.
    pub fn open(folder: &Path) -> io::Result<Self> {
        create_folder(folder)?;
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(path)?;
            }
        }
        make_tree_private(folder)?;
        Ok(Self {
            folder: folder.to_path_buf(),
            open_folder: Arc::new(File::open(folder)?),
        })
    }

    /// Returns the path of a shard's snapshot file.
    #[must_use]
    pub fn file(&self, shard: ShardId) -> PathBuf {
        Self::file_in(&self.folder, shard)
    }

    /// Like [`Self::file`], for a store in `folder` that need not be open.
    #[must_use]
    pub fn file_in(folder: &Path, shard: ShardId) -> PathBuf {
        folder.join(format!("shard-{}.snapshot", shard.0))
    }
}

impl SnapshotStore for FileSnapshotStore {
    fn create(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Arc<dyn SnapshotFile>>> {
        let path = self.file(shard);
        let number = NEXT_TEMPORARY.fetch_add(1, Ordering::Relaxed);
        let temporary = Temporary {
            path: path.with_extension(format!("{number}.tmp")),
            folder: Arc::clone(&self.open_folder),
        };
        blocking(move || {
            let mut options = File::options();
            options.read(true).write(true).create_new(true);
            let file = open_private(&mut options, &temporary.path)?;
            DiskFile::wrap(file, path, Some(temporary))
        })
    }

    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Arc<dyn SnapshotFile>>>> {
        let path = self.file(shard);
        blocking(move || match File::open(&path) {
            Ok(file) => DiskFile::wrap(file, path, None).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        })
    }
}

#[derive(Debug)]
struct DiskFile {
    file: Arc<File>,
    size: AtomicU64,
    /// Final path of the file, once it is committed.
    path: PathBuf,
    /// Temporary location of a new file; `None` for a loaded file.
    temporary: Option<Temporary>,
}

/// The location of a snapshot file before it is committed.
#[derive(Debug, Clone)]
struct Temporary {
    path: PathBuf,
    folder: Arc<File>,
}

impl DiskFile {
    fn wrap(
        file: File,
        path: PathBuf,
        temporary: Option<Temporary>,
    ) -> io::Result<Arc<dyn SnapshotFile>> {
        let size = AtomicU64::new(file.metadata()?.len());
        Ok(Arc::new(Self {
            file: Arc::new(file),
            size,
            path,
            temporary,
        }))
    }
}

impl SnapshotFile for DiskFile {
    fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let file = Arc::clone(&self.file);
        blocking(move || {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset)?;
            Ok(bytes.into())
        })
    }

    fn append(&self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let file = Arc::clone(&self.file);
        let len = bytes.len() as u64;
        let offset = self.size.fetch_add(len, Ordering::Relaxed);
        blocking(move || {
            file.write_all_at(&bytes, offset)?;
            if offset % FLUSH_BYTES + len >= FLUSH_BYTES {
                file.sync_data()
            } else {
                Ok(())
            }
        })
    }

    fn commit(&self) -> BoxFuture<'_, io::Result<()>> {
        let file = Arc::clone(&self.file);
        let path = self.path.clone();
        let temporary = self.temporary.clone();
        blocking(move || {
            let Some(temporary) = temporary else {
                return Ok(());
            };
            file.sync_all()?;
            fs::rename(&temporary.path, &path)?;
            // The rename is durable only after the folder is synced.
            temporary.folder.sync_all()
        })
    }
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            // Ignore the error: after a commit, the temporary path no longer exists.
            let _ = fs::remove_file(&temporary.path);
        }
    }
}

fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> BoxFuture<'static, io::Result<T>> {
    tokio::task::spawn_blocking(work)
        .map(|done| done.unwrap_or_else(|panic| Err(io::Error::other(panic))))
        .boxed()
}
