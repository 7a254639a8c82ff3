//! Builds and finds the `kvindex` program that the fault tests start.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};

/// Returns the path of the `kvindex` next to the running program.
///
/// # Errors
/// Returns an error if that file does not exist.
pub fn find() -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe()?.with_file_name("kvindex");
    ensure!(
        program.exists(),
        "{} not found; build it, or pass --program",
        program.display()
    );
    Ok(program)
}

/// Builds `kvindex` in the profile of the running program, so that no test uses an outdated one.
/// Does nothing unless `cargo run` started this program.
///
/// # Errors
/// Returns an error if the build fails.
pub fn build() -> anyhow::Result<()> {
    let Some(cargo) = std::env::var_os("CARGO") else {
        return Ok(());
    };
    let own = std::env::current_exe()?;
    let folder = own
        .parent()
        .context("cannot determine the build directory")?;
    let (target, profile) = folder
        .parent()
        .zip(folder.file_name())
        .context("cannot determine the build profile")?;
    let mut command = Command::new(cargo);
    command
        .args(["build", "--package", "kvindex-cli", "--target-dir"])
        .arg(target);
    command.arg("--profile").arg(if profile == "debug" {
        "dev".as_ref()
    } else {
        profile
    });
    // These variables describe this package. Build scripts that watch them would run again.
    let describes_package =
        |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(describes_package))
    {
        command.env_remove(name);
    }
    ensure!(
        command.status().context("cannot run cargo")?.success(),
        "cannot build kvindex"
    );
    Ok(())
}
