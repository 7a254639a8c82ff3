//! Opens the *case* that the demo plays: a recording with the engines' own answers, from disk or
//! bundled in the binary.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use kvindex_emulator::recording::{Checkpoint, Header, Recording, Truth, TruthError};
use tempfile::TempDir;

const BUNDLED: &str = "hot-a";
const BUNDLED_FILES: [(&str, &[u8]); 2] = [
    (
        "hot-a.kvrec.gz",
        include_bytes!("../../../../crates/emulator/cases/hot-a.kvrec.gz"),
    ),
    (
        "hot-a.truth.jsonl.gz",
        include_bytes!("../../../../crates/emulator/cases/hot-a.truth.jsonl.gz"),
    ),
];

/// A recording with the engines' own answers.
pub(super) struct Case {
    pub(super) recording: Arc<Recording>,
    /// The engines' answers, in the order of their positions in the recording.
    pub(super) checkpoints: Box<dyn Iterator<Item = Result<Checkpoint, TruthError>>>,
}

impl Case {
    /// Opens the case at `path`, or the bundled one.
    pub(super) fn open(path: Option<&Path>) -> anyhow::Result<Self> {
        match path {
            Some(path) => Self::read(&without_suffix(path)),
            None => Self::bundled().context("cannot read the bundled recording"),
        }
    }

    /// Returns the header, which lists the engines.
    pub(super) fn header(&self) -> &Header {
        &self.recording.header
    }

    fn read(path: &Path) -> anyhow::Result<Self> {
        let recording = Arc::new(Recording::open(path)?);
        Ok(Self {
            recording,
            checkpoints: Box::new(Truth::open(path)?),
        })
    }

    /// Reads the whole bundled case, which is small, so that its temporary files can be removed at
    /// once.
    fn bundled() -> anyhow::Result<Self> {
        let folder = temporary_folder()?;
        for (name, content) in BUNDLED_FILES {
            fs::write(folder.path().join(name), content)
                .with_context(|| format!("cannot write {name} into {}", folder.path().display()))?;
        }
        let case = Self::read(&folder.path().join(BUNDLED))?;
        let checkpoints: Vec<_> = case.checkpoints.collect();
        Ok(Self {
            recording: case.recording,
            checkpoints: Box::new(checkpoints.into_iter()),
        })
    }
}

/// Returns the path of the case that a file belongs to, by stripping the suffix that shell
/// completion adds.
pub fn without_suffix(path: &Path) -> PathBuf {
    let text = path.to_string_lossy();
    let suffixes = [".kvrec.gz", ".truth.jsonl.gz", ".requests.jsonl.gz"];
    suffixes
        .iter()
        .find_map(|suffix| text.strip_suffix(suffix))
        .map_or_else(|| path.into(), PathBuf::from)
}

/// Creates a folder for temporary files, which is removed on drop.
pub(super) fn temporary_folder() -> anyhow::Result<TempDir> {
    tempfile::Builder::new()
        .prefix("kvindex-demo-")
        .tempdir()
        .context("cannot create a temporary folder")
}
