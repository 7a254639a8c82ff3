//! `--stay`: keeps the node running and prints commands to try.

use std::fs;
use std::path::PathBuf;

use anyhow::Context;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::MODEL;
use super::play::CheckResults;
use super::setup::DemoSetup;
use super::source::temporary_folder;

/// Address of the node and commands to try. The file with the prompt is removed on drop.
pub(super) struct SampleCommands {
    server: String,
    tokens: Option<PathBuf>,
    lora: Option<String>,
    salt: Option<String>,
    _folder: TempDir,
}

impl SampleCommands {
    /// Writes the token IDs of a sample prompt to a temporary file.
    pub(super) fn write(checked: &CheckResults, setup: &DemoSetup) -> anyhow::Result<Self> {
        let folder = temporary_folder()?;
        let server = format!("http://{}", setup.address());
        // A prompt with images cannot be queried by its tokens alone.
        let sample = checked
            .samples
            .iter()
            .find(|sample| sample.query.mm.is_empty());
        let mut commands = Self {
            server,
            tokens: None,
            lora: None,
            salt: None,
            _folder: folder,
        };
        if let Some(sample) = sample {
            let path = commands._folder.path().join("tokens.json");
            fs::write(&path, serde_json::to_vec(&sample.query.tokens)?)
                .with_context(|| format!("cannot write {}", path.display()))?;
            let prompt = sample.request.prompt.as_ref();
            commands.tokens = Some(path);
            commands.lora = prompt.and_then(|prompt| prompt.lora_name.clone());
            commands.salt = prompt.and_then(|prompt| prompt.cache_salt.clone());
        }
        Ok(commands)
    }

    /// Returns the text output.
    pub(super) fn text(&self) -> String {
        let mut text = format!(
            "The node runs at {} until Ctrl-C, with simulated engines and clients.\nTry in another terminal:\n",
            self.server
        );
        for command in self.commands() {
            text.push_str(&format!("  {command}\n"));
        }
        text + &format!("Status page: {}/ui\n", self.server)
    }

    /// Returns the JSON output.
    pub(super) fn json(&self) -> Value {
        json!({"server": self.server, "commands": self.commands()})
    }

    fn commands(&self) -> Vec<String> {
        // Use the absolute path, so that the commands work in any directory.
        let program = std::env::current_exe()
            .map_or_else(|_| "kvindex".into(), |path| path.display().to_string());
        let program = if program.contains(' ') {
            format!("\"{program}\"")
        } else {
            program
        };
        let server = &self.server;
        let mut commands = Vec::from(
            ["hits", "workers"].map(|command| format!("{program} {command} --server {server}")),
        );
        if let Some(path) = &self.tokens {
            let mut prompt = format!(
                "--server {server} --model {MODEL} --tokens-file '{}'",
                path.display()
            );
            for (flag, value) in [("--lora", &self.lora), ("--salt", &self.salt)] {
                if let Some(value) = value {
                    prompt.push_str(&format!(" {flag} '{value}'"));
                }
            }
            commands.extend(
                ["match", "explain"].map(|command| format!("{program} {command} {prompt}")),
            );
        }
        commands
    }
}
