//! Checks Kubernetes discovery: the API server, its version, the permissions, and the pods that the
//! selectors match.

use kvindex_kubernetes::{DiscoveryConfig, NO_ENGINES_NOTE, Survey, Verdict, survey};

use super::finding::Finding;

/// Oldest supported minor version of Kubernetes 1.
const OLDEST_MINOR: u32 = 33;

pub(super) async fn check(config: &DiscoveryConfig, findings: &mut Vec<Finding>) {
    if !config.enabled {
        return findings.push(Finding::skipped("kubernetes", "discovery is off"));
    }
    match survey(config).await {
        Err(error) => findings.push(Finding::failed("kubernetes", error.message, error.advice)),
        Ok(survey) => {
            check_version(&survey, findings);
            check_selection(&survey, findings);
        }
    }
}

fn check_version(survey: &Survey, findings: &mut Vec<Finding>) {
    let Survey {
        server,
        api_version,
        ..
    } = survey;
    let what = format!("{server} runs Kubernetes {api_version}");
    // For example v1.33.2 or v1.34.1-gke.100.
    let mut numbers = api_version
        .trim_start_matches('v')
        .split('.')
        .map(|part| part.parse::<u32>().ok());
    findings.push(match (numbers.next().flatten(), numbers.next().flatten()) {
        (Some(1), Some(minor)) if minor < OLDEST_MINOR => {
            let next = format!("Kubernetes 1.{OLDEST_MINOR} and later are supported");
            Finding::failed("kubernetes", what, next)
        }
        (Some(_), Some(_)) => Finding::ok("kubernetes", what),
        _ => Finding::warning(
            "kubernetes",
            what,
            "unknown version; 1.33 and later are supported",
        ),
    });
}

fn check_selection(survey: &Survey, findings: &mut Vec<Finding>) {
    let selection = &survey.selection;
    let what = format!(
        "{} pods in namespace {}, {} selected, {} engines, {} starting",
        selection.pods, survey.namespace, selection.selected, selection.engines, selection.starting
    );
    let next = "`kvindex discover --explain` shows what each pod lacks";
    // A selector that only excludes pods, such as the Helm chart's default, also matches other
    // applications. Selected pods without an engine are then expected.
    let is_broad = selection
        .pod_selector
        .as_deref()
        .is_some_and(|terms| terms.split(',').all(|term| term.contains('!')));
    let is_expected = |verdict: &Verdict| match verdict {
        Verdict::Part { .. } | Verdict::Proxy { .. } => true,
        Verdict::NoEngine { .. } => is_broad,
        _ => false,
    };
    let others = survey
        .pods
        .iter()
        .filter(|pod| is_expected(&pod.verdict))
        .count();
    findings.push(match selection.no_engines_reason() {
        Some(why) => {
            let near = survey.nearest_text();
            Finding::failed(
                "discovery",
                format!("{what}: {why}{near}; {NO_ENGINES_NOTE}"),
                next,
            )
        }
        None if selection.engines + others < selection.selected => {
            Finding::warning("discovery", what, next)
        }
        None => Finding::ok("discovery", what),
    });
}
