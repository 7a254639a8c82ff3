//! Temporary folders.

use tempfile::TempDir;

/// Creates an empty folder that is removed on drop. Its name has a space, as a user's paths may.
pub fn temp_dir() -> TempDir {
    TempDir::with_prefix("kvindex test ").unwrap()
}
