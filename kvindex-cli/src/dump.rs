//! `kvindex dump`: prints the blocks in the data directory of a stopped node.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, anyhow};
use kvindex_core::KvIndex;
use kvindex_core::internal::{HeldBlock, Namespace};
use kvindex_server::cluster::DirectoryCopy;
use kvindex_server::config::{Config, Flags};
use serde_json::json;

use crate::output::Output;
use crate::{failure, hashes, printable};

/// Arguments of `kvindex dump`.
#[derive(Debug, clap::Args)]
pub(crate) struct DumpArgs {
    /// Configuration file in TOML, as for `serve`
    #[arg(long, value_name = "PATH", env = "KVINDEX_CONFIG")]
    config: Option<PathBuf>,
    /// Print only the totals, not every block
    #[arg(long)]
    totals: bool,
    #[command(flatten)]
    settings: Flags,
}

/// Prints every stored block, then the totals.
pub(crate) fn run(args: &DumpArgs, output: Output) -> anyhow::Result<ExitCode> {
    let loaded = Config::load(args.config.as_deref(), &args.settings);
    let config = loaded
        .map_err(|error| failure::usage(format!("configuration: {error}")))?
        .config;
    let Some(folder) = config.cluster.data_dir.clone() else {
        return Err(failure::usage(
            "no data directory; set --data-dir, or --config to the node's file",
        ));
    };
    let index = read_copy(&folder, config);
    let index = index.with_context(|| format!("cannot read {}", folder.display()))?;
    let mut out = BufWriter::new(std::io::stdout().lock());
    if !args.totals {
        print_blocks(&index, output, &mut out)?;
    }
    print_totals(&index, output, &mut out)?;
    out.flush()?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the index that is stored in `folder`, and leaves the folder unchanged.
fn read_copy(folder: &Path, mut config: Config) -> anyhow::Result<Arc<KvIndex>> {
    let copy = DirectoryCopy::create(folder)?;
    config.cluster.data_dir = Some(copy.path().to_owned());
    let read = tokio::runtime::Runtime::new()?.block_on(kvindex_server::read_data_dir(&config));
    read.map_err(|error| {
        // Name the user's files, because their copies are about to be deleted.
        let message = failure::message(&error.into());
        let copied = copy.path().display().to_string();
        anyhow!(message.replace(&copied, &folder.display().to_string()))
    })
}

fn print_blocks(index: &KvIndex, output: Output, out: &mut impl Write) -> std::io::Result<()> {
    let as_json = output == Output::Json;

    if !as_json {
        writeln!(
            out,
            "{:<24} {:>4} {:<9} {:>5} {:<32} {:>16} {:>6}",
            "worker", "dp", "tier", "group", "namespace", "sequence hash", "copies"
        )?;
    }
    for HeldBlock {
        stream,
        tier,
        group,
        position,
        copies,
        ..
    } in index.internal().held_blocks()
    {
        let Some((namespace, hash)) = position else {
            continue;
        };
        let worker = stream.worker.as_str();
        let rank = stream.dp_rank;
        let hash = hashes::format(hash.0);
        if as_json {
            let entry = json!({"worker_id": worker, "dp_rank": rank, "tier": tier.name(), "group": group,
                                   "namespace": namespace, "sequence_hash": hash, "copies": copies});
            writeln!(out, "{}", printable::json(&entry.to_string()))?;
        } else {
            let namespace = describe(&namespace);
            let [worker, tier, namespace] =
                [worker, tier.name(), namespace.as_str()].map(printable::name);
            writeln!(
                out,
                "{worker:<24} {rank:>4} {tier:<9} {group:>5} {namespace:<32} {hash} {copies:>6}"
            )?;
        }
    }
    Ok(())
}

fn print_totals(index: &KvIndex, output: Output, out: &mut impl Write) -> std::io::Result<()> {
    let stats = index.stats();
    let digest = format!("{:016x}", index.internal().digest());
    if output == Output::Json {
        let totals = json!({"totals": {"workers": stats.workers, "streams": stats.streams,
            "entries": stats.entries, "blocks": stats.blocks, "runs": stats.runs, "orphans": stats.orphans,
            "namespaces": stats.namespaces, "bytes": stats.bytes, "digest": digest}});
        return writeln!(out, "{totals}");
    }
    writeln!(
        out,
        "{} entries of {} workers ({} streams): {} blocks in {} runs and {} namespaces, {} orphans; digest {digest}",
        stats.entries,
        stats.workers,
        stats.streams,
        stats.blocks,
        stats.runs,
        stats.namespaces,
        stats.orphans
    )
}

/// Returns tenant, model, block size and LoRA adapter of a namespace as one word.
fn describe(namespace: &Namespace) -> String {
    let mut text = format!(
        "{}/{}/{}",
        namespace.tenant, namespace.model, namespace.block_size
    );
    if let Some(lora) = &namespace.lora {
        text.push_str(&format!("+{lora}"));
    }
    text
}
