//! `kvindex token new`: creates a token and its entry for the access file, which contains only a
//! digest of the token.

use clap::{Args, Subcommand};
use kvindex_server::{AccessError, NewToken, check_access};
use serde::Serialize;
use std::fmt::Write;
use std::process::ExitCode;

use crate::output::Output;
use crate::{failure, output};

/// Create an access token.
#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Print a new token and its entry for the access file; neither is stored
    New(TokenEntry),
}

#[derive(Debug, Args)]
pub(crate) struct TokenEntry {
    /// Name of the token, shown in metrics and error messages
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Rights of the token: read, schedule, publish, admin, metrics; a router needs read and
    /// schedule
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        value_parser = crate::units::list_item,
        default_value = "read"
    )]
    rights: Vec<String>,
    /// Tenants that the token gives access to; * for all
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = crate::units::list_item, required = true)]
    tenants: Vec<String>,
    /// Maximum queries per second [default: no limit]
    #[arg(long, value_name = "N")]
    queries_per_s: Option<u64>,
    /// Maximum query burst [default: the value of --queries-per-s]
    #[arg(long, value_name = "N", requires = "queries_per_s")]
    burst: Option<u64>,
    /// Time at which the token expires, such as 2027-01-31T00:00:00Z [default: never]
    #[arg(long, value_name = "TIME")]
    expires: Option<String>,
}

/// JSON output.
#[derive(Serialize)]
struct TokenOutput<'a> {
    token: &'a str,
    entry: &'a str,
}

pub(crate) fn run(args: TokenArgs, format: Output) -> anyhow::Result<ExitCode> {
    let TokenCommand::New(args) = args.command;
    let token = NewToken::generate()?;
    let entry = args.to_toml(&token.sha256())?;
    check_access(&entry).map_err(|error| match error {
        // Each field of the entry has a flag of its name.
        AccessError::InvalidField { at, reason } => failure::usage(format!(
            "--{}: {reason}",
            at.trim_start_matches("tokens[0].")
        )),
        error => failure::usage(error.to_string()),
    })?;
    match format {
        Output::Json => output::json_line(&TokenOutput {
            token: token.secret(),
            entry: &entry,
        })?,
        Output::Table => {
            let hint =
                "# The token. It is not shown again: store it where only its user can read it.";
            let heading = "# Entry for the access file:";
            output::line(&format!(
                "{hint}\n{}\n\n{heading}\n{}",
                token.secret(),
                entry.trim_end()
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl TokenEntry {
    /// Creates the entry of a token without limits.
    pub(crate) fn for_all_tenants(name: &str, rights: &[&str]) -> Self {
        Self {
            name: name.to_owned(),
            rights: rights.iter().map(ToString::to_string).collect(),
            tenants: vec!["*".to_owned()],
            queries_per_s: None,
            burst: None,
            expires: None,
        }
    }

    /// Returns the entry for the token with this digest.
    pub(crate) fn to_toml(&self, sha256: &str) -> anyhow::Result<String> {
        // JSON strings and arrays of strings are valid TOML.
        let name = serde_json::to_string(&self.name)?;
        let rights = serde_json::to_string(&self.rights)?;
        let tenants = serde_json::to_string(&self.tenants)?;
        let mut entry = format!(
            "[[tokens]]\nname = {name}\nsha256 = \"{sha256}\"\nrights = {rights}\ntenants = {tenants}\n"
        );
        for (key, number) in [("queries_per_s", self.queries_per_s), ("burst", self.burst)] {
            if let Some(number) = number {
                writeln!(entry, "{key} = {number}")?;
            }
        }
        if let Some(expires) = &self.expires {
            writeln!(entry, "expires = {}", serde_json::to_string(expires)?)?;
        }
        Ok(entry)
    }
}
