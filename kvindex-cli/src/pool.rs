//! `kvindex pool check`: compares the configured settings of a pool (a Mooncake KV store shared by
//! engines) with the keys that its engines really write.

use clap::{Args, Subcommand};
use kvindex_server::config::{Config, Flags, PoolConfig};
use kvindex_server::pool::{self, PoolCheck};
use serde_json::Value;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use crate::connect::{ServerArgs, with_client};
use crate::output::Output;
use crate::prompt::PromptArgs;
use crate::{failure, output};

/// Time limit for a check. A pool's master (Mooncake's metadata server) lists a million keys in
/// about three seconds.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(crate) struct PoolArgs {
    #[command(subcommand)]
    command: PoolCommand,
}

#[derive(Debug, Subcommand)]
enum PoolCommand {
    /// Find a prompt's keys in the pool, and show which settings differ
    ///
    /// First send the prompt to an engine, without a salt, adapter or images. This command connects
    /// to the pool's master; it needs a node only to tokenize text.
    Check(PoolCheckArgs),
}

#[derive(Debug, Args)]
struct PoolCheckArgs {
    /// Pool to check; optional if the file has only one
    id: Option<String>,
    /// Configuration file in TOML, as for `serve`
    #[arg(long, value_name = "PATH", env = "KVINDEX_CONFIG")]
    config: PathBuf,
    /// Search only pools of up to this many keys; listing them costs the master 0.8 GB per million
    #[arg(long, value_name = "N", default_value_t = 200_000)]
    max_keys: u64,
    #[command(flatten)]
    prompt: PromptArgs,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) fn run(args: PoolArgs, format: Output) -> anyhow::Result<ExitCode> {
    let PoolCommand::Check(args) = args.command;
    let loaded = Config::load(Some(&args.config), &Flags::default())
        .map_err(|error| failure::usage(error.to_string()))?;
    let pool = select(&loaded.config.pools, args.id.as_deref())?;
    let check = with_client(&args.server, async |client| {
        let tokens = args
            .prompt
            .plain_tokens(pool, &client, &args.server)
            .await?;
        let check = pool::check(pool, &loaded.config.discovery, &tokens, args.max_keys);
        let check = tokio::time::timeout(TIMEOUT, check).await;
        match check {
            Ok(result) => Ok(result?),
            Err(_) => Err(anyhow::anyhow!(
                "the master did not answer within {TIMEOUT:?}"
            )),
        }
    })?;

    match format {
        Output::Json => output::json_line(&check)?,
        Output::Table => output::line(&report(&pool.id, &check))?,
    }
    Ok(if settings_match(&check) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn select<'a>(pools: &'a [PoolConfig], id: Option<&str>) -> anyhow::Result<&'a PoolConfig> {
    match (pools, id) {
        ([], _) => Err(failure::usage(
            "--config: the file has no [[pools]]; add one with the pool's model and the addresses of its masters",
        )),
        ([only], None) => Ok(only),
        _ => pools
            .iter()
            .find(|pool| Some(pool.id.as_str()) == id)
            .ok_or_else(|| {
                let ids: Vec<&str> = pools.iter().map(|pool| pool.id.as_str()).collect();
                failure::usage(format!("name one of the file's pools: {}", ids.join(", ")))
            }),
    }
}

fn settings_match(check: &PoolCheck) -> bool {
    check.differences.is_empty() && check.found.len() == check.expected.len()
}

fn report(id: &str, check: &PoolCheck) -> String {
    let keys = |keys: &[String]| match keys {
        [] => "none".to_owned(),
        [only] => only.clone(),
        [first, others @ ..] => format!("{first} and {} more", others.len()),
    };
    let verdict = if settings_match(check) && check.searched {
        "The settings match the pool.".to_owned()
    } else if !check.searched {
        format!(
            "The pool was not searched for other keys; --max-keys {} allows that.",
            check.key_count * 11 / 10
        )
    } else if check.found.is_empty() {
        "No key has this prompt's hash with a common algorithm, seed and block size. Send the prompt to an engine first, \
         and compare hash_profile.hash_seed with the engine's PYTHONHASHSEED."
            .to_owned()
    } else {
        let value = |value: &Value| {
            if value.is_null() {
                "unset".to_owned()
            } else {
                value.to_string()
            }
        };
        let lines = check.differences.iter().map(|it| {
            format!(
                "{} is {}, must be {}",
                it.setting,
                value(&it.configured),
                value(&it.actual)
            )
        });
        lines.collect::<Vec<_>>().join("\n")
    };
    let count = check.key_count;
    let expected = keys(&check.expected);
    let found = keys(&check.found);
    format!(
        "Pool {id} has {count} keys. Keys of the prompt's first block:\n  expected  {expected}\n  found     {found}\n{verdict}"
    )
}
