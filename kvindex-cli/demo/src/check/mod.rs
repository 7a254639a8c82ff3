//! Plays recorded engines over real ZeroMQ sockets into a node, and compares every answer with the
//! engines' own.

pub mod ask;
mod conversations;
mod doubts;
mod play;
mod processes;
mod registration;
mod setup;
mod show;
mod source;
mod stay;
pub mod tally;
mod tour;
pub mod verdict;

use std::net::SocketAddr;
use std::path::Path;

pub use doubts::ReportedDoubt;
pub use registration::{engine_kind, register};
use setup::DemoSetup;
use source::Case;
pub use source::without_suffix;

/// Model name of the demo's workers.
pub const MODEL: &str = "demo-model";

/// A recording, and the nodes that follow its engines. Its methods block; do not call them inside a
/// runtime.
pub struct RecordingCheck {
    case: Case,
    setup: DemoSetup,
    commands: Option<stay::SampleCommands>,
}

/// What the nodes do after a [`RecordingCheck`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterCheck {
    /// The nodes stop.
    Stop,
    /// The nodes keep running, and the report includes commands to try.
    Stay,
}

/// The result of a [`RecordingCheck`].
#[derive(Debug)]
pub struct CheckReport {
    /// False if an answer is wrong without being flagged as uncertain, or if the node differs from
    /// the engines more often than the recordings' reference index does.
    pub is_good: bool,
    /// A short text for a first-time user: one prompt's matches, one miss, and the number of equal
    /// answers.
    pub tour: String,
    /// Sample answers and differences. The last line is the summary.
    pub text: String,
    /// The report in machine-readable form.
    pub json: serde_json::Value,
}

impl RecordingCheck {
    /// Opens a recording, or the bundled one. Starts one node in this process, or a cluster of
    /// several as child processes of the running program, which must be `kvindex`.
    ///
    /// # Errors
    /// Returns an error if the recording cannot be read, or a node does not start.
    pub fn start(recording: Option<&Path>, listen: SocketAddr, nodes: u16) -> anyhow::Result<Self> {
        let case = Case::open(recording)?;
        Ok(Self {
            setup: DemoSetup::start(&case, listen, nodes)?,
            case,
            commands: None,
        })
    }

    /// Returns a sentence about the recording and the nodes.
    #[must_use]
    pub fn intro(&self) -> String {
        show::intro(&self.case, &self.setup)
    }

    /// Like [`Self::intro`], for a first-time user.
    #[must_use]
    pub fn tour_intro(&self) -> String {
        tour::intro(&self.case, self.setup.node_count())
    }

    /// Plays the recording.
    ///
    /// # Errors
    /// Returns an error if a node fails, or the nodes of a cluster disagree.
    pub fn run(&mut self, after: AfterCheck) -> anyhow::Result<CheckReport> {
        let Self {
            case,
            setup,
            commands,
        } = self;
        let checked = play::play_and_check(case, setup)?;
        let verdict = verdict::Verdict::from_tally(
            &checked.tally,
            kvindex_emulator::recording::Baseline::for_case(&case.header().case),
        );
        *commands = match after {
            AfterCheck::Stop => None,
            AfterCheck::Stay => Some(stay::SampleCommands::write(&checked, setup)?),
        };
        let mut text = show::as_text(case, &checked, &verdict, commands.as_ref());
        let mut json = show::as_json(case, &checked, &verdict, commands.as_ref());
        let cluster = setup.verdict()?;
        if let Some(cluster) = &cluster {
            text = format!("\n{}\n{text}", cluster.text());
            json["cluster"] = cluster.json();
        }
        Ok(CheckReport {
            is_good: verdict.is_good(),
            tour: tour::text(case, setup, &checked, &verdict, cluster.as_ref())?,
            text,
            json,
        })
    }

    /// Serves until Ctrl-C, with simulated conversations that fill the status displays.
    ///
    /// # Errors
    /// Returns an error if the signal cannot be handled, or the conversations cannot start.
    pub fn wait_for_ctrl_c(&self) -> anyhow::Result<()> {
        let conversations = conversations::converse(self.setup.address());
        self.setup.run_until_ctrl_c(conversations)
    }

    /// Stops the nodes and the engines.
    ///
    /// # Errors
    /// Returns an error if they do not stop cleanly.
    pub fn shutdown(self) -> anyhow::Result<()> {
        self.setup.shutdown()
    }
}
