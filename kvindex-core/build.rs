//! Sets the `cfg` flag of a test build from the environment variable `KVINDEX_TEST_BUILD`.
//!
//! Test builds change hash seeds or the format of the replicated log. They are not Cargo features,
//! because `--all-features` or any crate of a dependency graph could switch a feature on. The
//! simulation uses this script too.

use std::env;
use std::process::ExitCode;

const VARIABLE: &str = "KVINDEX_TEST_BUILD";

/// Accepted values of the environment variable, each with the `cfg` flag that it sets.
const TEST_BUILDS: [(&str, &str); 2] = [
    // Simulation build: fixed hash seeds, and a deliberate bug that the simulation can enable to
    // verify that its checks detect the bug.
    ("mutations", "kvindex_mutations"),
    // Upgrade test build: adds a cluster version, whose log entries have a different format and
    // are applied by different rules.
    ("next-version", "kvindex_next_version"),
];

fn main() -> ExitCode {
    // Rerun this script only if the variable or the script changes.
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    for (_, flag) in TEST_BUILDS {
        println!("cargo::rustc-check-cfg=cfg({flag})");
    }

    let value = env::var_os(VARIABLE).unwrap_or_default();
    if value.is_empty() {
        return ExitCode::SUCCESS;
    }
    let Some((_, flag)) = TEST_BUILDS.into_iter().find(|(name, _)| value == *name) else {
        let names = TEST_BUILDS.map(|(name, _)| name).join(" or ");
        eprintln!("{VARIABLE} has the unknown value {value:?}; unset it, or set it to {names}");
        return ExitCode::FAILURE;
    };
    println!("cargo::rustc-cfg={flag}");
    ExitCode::SUCCESS
}
