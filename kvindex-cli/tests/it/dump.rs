//! `kvindex dump` changes no data directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kvindex_testkit_node::Finished;

use crate::node::{Folder, KVINDEX, kvindex, run};
use crate::private_data::tree;
use crate::stored_data::VERSION_1;

/// Returns the mode and the time of the last change of everything in a folder.
fn state(folder: &str) -> Vec<(PathBuf, u32, SystemTime)> {
    let mut found = Vec::new();
    for path in tree(Path::new(folder)) {
        let metadata = path.metadata().unwrap();
        found.push((path, metadata.mode(), metadata.modified().unwrap()));
    }
    found.sort();
    found
}

fn set_modes(folder: &str, mode: u32) {
    for path in tree(Path::new(folder)) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }
}

/// Permissions do not stop root, so the test also checks that nothing was written.
#[test]
fn read_only_directory_is_read_and_stays_unchanged() {
    for name in [
        "segments-log",
        "segments-snapshots",
        "sled-log",
        "sled-snapshots",
    ] {
        let directory = VERSION_1.directory(name);
        let arguments = [&["dump", "--totals"], &directory.flags()[..]].concat();
        let writable = run(&arguments);
        let folder = Folder::new("copies");
        let temporary = folder.file("");
        set_modes(&directory.path, 0o555);
        let before = state(&directory.path);
        let read_only = Finished::run(kvindex(&arguments).env("TMPDIR", &temporary));
        let after = state(&directory.path);
        set_modes(&directory.path, 0o700);
        assert_eq!(read_only.code, 0, "{name}: {read_only:?}");
        assert_eq!(read_only.out, writable.out, "{name}");
        assert_eq!(before, after, "{name}");
        assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0, "{name}");
    }
}

#[test]
fn directory_of_a_running_node_is_refused_also_without_its_lock_file() {
    for name in ["segments-log", "sled-log"] {
        let directory = VERSION_1.directory(name);
        let node = KVINDEX.serve(&directory.flags());
        // This call waits until the node has opened its log.
        node.ok(&["workers"]);
        let assert_refused = || {
            let refused = run(&[&["dump"], &directory.flags()[..]].concat());
            assert_eq!(refused.code, 1, "{name}: {refused:?}");
            assert!(refused.err.contains("another process"), "{refused:?}");
        };
        assert_refused();
        fs::remove_file(Path::new(&directory.path).join("log/lock")).unwrap();
        assert_refused();
    }
}

#[test]
fn error_names_the_original_file() {
    let directory = VERSION_1.directory("segments-log");
    let log = format!("{}/log", directory.path);
    fs::write(format!("{log}/log-store"), "damaged").unwrap();
    let failed = run(&[&["dump"], &directory.flags()[..]].concat());
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.err.contains(&log), "{failed:?}");
}
