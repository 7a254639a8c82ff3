//! A data directory and its files are private to their owner.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use kvindex_testkit_node::{Signal, command_without_settings};
use serde_json::json;

use crate::node::{Folder, KVINDEX};
use crate::stored_data::VERSION_1;

/// Returns a path and everything below it.
pub(crate) fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten();
    let below = entries.flat_map(|entry| tree(&entry.unwrap().path()));
    std::iter::once(path.to_owned()).chain(below).collect()
}

/// Returns the paths on which other users have a permission.
fn shared(path: &str) -> Vec<PathBuf> {
    let mut paths = tree(Path::new(path));
    paths.retain(|path| path.metadata().unwrap().mode() & 0o077 != 0);
    paths
}

fn share(path: &Path) {
    fs::set_permissions(path, Permissions::from_mode(0o777)).unwrap();
}

#[test]
fn new_directory_is_private_whatever_the_umask() {
    for log_store in ["segments", "sled"] {
        let folder = Folder::new("private");
        let data = folder.file("data");
        let mut shell = command_without_settings("sh");
        shell.args([
            "-c",
            "umask 0; exec \"$@\"",
            "-",
            env!("CARGO_BIN_EXE_kvindex"),
        ]);
        shell.args(["serve", "--listen", "127.0.0.1:0", "--data-dir", &data]);
        shell.args([
            "--cluster-log-store",
            log_store,
            "--cluster-snapshot-log",
            "1MiB",
        ]);
        let node = KVINDEX.start_server(&mut shell);
        node.ok(&["register", "a", "--model", "m"]);
        // sled stores a large entry in a file of its own, and the entry causes a snapshot.
        let event = json!({"type": "removed", "block_hashes": vec![1; 60_000]});
        for seq in 0..3 {
            let batch = json!({"worker_id": "a", "generation": 1, "seq": seq, "events": [event]});
            let request = Request::post(format!("{}/v1/publish", node.url)).json(&batch);
            assert_eq!(request.send_blocking().status, 200);
        }
        wait::until_blocking("a snapshot exists", || {
            tree(&Path::new(&data).join("snapshots")).len() > 1
        });
        assert!(node.end(Signal::TERM).success());
        assert_eq!(shared(&data), Vec::<PathBuf>::new(), "{log_store}");
    }
}

#[test]
fn directory_of_an_earlier_release_becomes_private() {
    for name in ["segments-snapshots", "sled-snapshots"] {
        let directory = VERSION_1.directory(name);
        for path in tree(Path::new(&directory.path)) {
            share(&path);
        }
        let node = KVINDEX.serve(&directory.flags());
        assert!(node.end(Signal::TERM).success());
        assert_eq!(shared(&directory.path), Vec::<PathBuf>::new(), "{name}");
    }
}

#[test]
fn directory_with_other_files_keeps_its_mode() {
    let folder = Folder::new("shared");
    let data = folder.file("data");
    let other = Path::new(&data).join("notes.txt");
    fs::create_dir(&data).unwrap();
    fs::write(&other, "").unwrap();
    share(Path::new(&data));
    share(&other);
    let node = KVINDEX.serve(&["--data-dir", &data]);
    assert!(node.end(Signal::TERM).success());
    assert_eq!(shared(&data), [PathBuf::from(&data), other]);
}

/// Only root can give the files away. For other users, the test shows that the owner stays.
#[test]
fn node_of_root_leaves_the_files_to_their_owner() {
    const SERVICE_USER: u32 = 65_532;
    let directory = VERSION_1.directory("segments-snapshots");
    let root = Path::new(&directory.path);
    for path in tree(root) {
        let _ = chown(path, Some(SERVICE_USER), None);
    }
    let owner = root.metadata().unwrap().uid();
    let node = KVINDEX.serve(&directory.flags());
    assert!(node.end(Signal::TERM).success());
    for path in tree(root) {
        assert_eq!(path.metadata().unwrap().uid(), owner, "{path:?}");
    }
}
