//! The `kubefake` command: serves the pods and services of a YAML file, and applies changes of the
//! file.

use anyhow::Context;
use clap::Parser;
use kubefake::{Fake, Manifest};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Interval at which the file is read.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A fake Kubernetes API server that serves pods and services from a file
#[derive(Debug, Parser)]
struct Args {
    /// YAML file with Pods and Services; changes are applied while running
    #[arg(long, value_name = "FILE")]
    manifest: PathBuf,
    /// Address to listen on
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// File to write the kubeconfig to
    #[arg(long, value_name = "FILE", default_value = "kubefake.kubeconfig")]
    kubeconfig: PathBuf,
    /// Default namespace of the objects and of the kubeconfig
    #[arg(long, default_value = "ai-inference")]
    namespace: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let read = || -> anyhow::Result<Manifest> {
        let text = std::fs::read_to_string(&args.manifest)
            .with_context(|| format!("cannot read {}", args.manifest.display()))?;
        Manifest::parse(&text, &args.namespace).with_context(|| args.manifest.display().to_string())
    };
    let mut served = read()?;
    let fake = Fake::start(args.listen).await?;
    fake.apply(&served, &Manifest::default());
    let kubeconfig = std::path::absolute(&args.kubeconfig)?;
    fake.write_kubeconfig(&kubeconfig, &args.namespace, None)?;
    println!(
        "serving {} objects on http://{}",
        served.len(),
        fake.address()
    );
    println!("export KUBECONFIG={}", kubeconfig.display());
    let mut reported = String::new();
    loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(()),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        match read() {
            Ok(manifest) if manifest != served => {
                fake.apply(&manifest, &served);
                served = manifest;
                reported.clear();
                println!("serving {} objects", served.len());
            }
            Ok(_) => {}
            Err(error) => {
                // The file may be half saved: keep serving the last valid version.
                let message = format!("{error:#}");
                if message != reported {
                    eprintln!("{message}; still serving the previous version");
                    reported = message;
                }
            }
        }
    }
}
