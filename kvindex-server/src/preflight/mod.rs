//! Checks everything that a node depends on, without starting one. `kvindex doctor` prints the
//! results.

mod engines;
mod files;
mod finding;
mod kubernetes;
mod machine;
mod network;

use futures_util::future::BoxFuture;
use std::path::Path;

use crate::config::{Config, ConfigError, Flags};
use crate::pool::check_master;
pub use finding::{CheckStatus, Finding};

/// Checks the configuration from `file`, the environment and `flags`, then the machine and the
/// configured services. Leaves nothing changed. Takes seconds if a service does not respond.
pub fn check<'a>(file: Option<&'a Path>, flags: &'a Flags) -> BoxFuture<'a, Vec<Finding>> {
    Box::pin(async move {
        let mut findings = Vec::new();
        let Some(config) = configuration(file, flags, &mut findings) else {
            return findings;
        };
        files::check(&config, &mut findings);
        machine::check(&config, &mut findings).await;
        network::check(&config, &mut findings).await;
        kubernetes::check(&config.discovery, &mut findings).await;
        engines::check(&config, &mut findings).await;
        for pool in &config.pools {
            findings.push(match check_master(pool, &config.discovery).await {
                Ok(()) => Finding::ok("pools", format!("pool {}: the master responds", pool.id)),
                Err(error) => Finding::failed(
                    "pools",
                    format!("pool {}: {error}", pool.id),
                    "start the master, or correct `masters` in its [[pools]]",
                ),
            });
        }
        findings
    })
}

/// Loads the configuration that `serve` would use. Without it the machine cannot be checked.
fn configuration(
    file: Option<&Path>,
    flags: &Flags,
    findings: &mut Vec<Finding>,
) -> Option<Config> {
    match Config::load(file, flags) {
        Ok(loaded) => {
            for variable in &loaded.unknown_variables {
                let what = format!("unknown environment variable {variable}");
                findings.push(Finding::warning(
                    "configuration",
                    what,
                    "correct the name, or unset it",
                ));
            }
            findings.push(Finding::ok("configuration", "valid"));
            Some(loaded.config)
        }
        Err(error) => {
            let next = match &error {
                ConfigError::Unknown { .. } => "`kvindex config keys` lists every key",
                ConfigError::Unreadable { .. } => {
                    "set --config or KVINDEX_CONFIG to a readable file"
                }
                ConfigError::Malformed { .. }
                | ConfigError::Misplaced { .. }
                | ConfigError::Invalid { .. } => {
                    "correct it and run this again; the machine was not checked"
                }
            };
            findings.push(Finding::failed("configuration", error.to_string(), next));
            None
        }
    }
}
