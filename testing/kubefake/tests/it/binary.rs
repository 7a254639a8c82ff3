//! The `kubefake` command: serves a file and applies its changes.

use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams};
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use kube::{Client, ResourceExt};
use kvindex_testkit::wait;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Stops the process when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn manifest(pods: &[(&str, u32)]) -> String {
    let one = |(name, restarts): &(&str, u32)| {
        format!(
            "kind: Pod\nmetadata: {{name: {name}}}\nspec:\n  containers: [{{name: c}}]\nstatus:\n  \
             containerStatuses: [{{name: c, restartCount: {restarts}}}]\n---\n"
        )
    };
    pods.iter().map(one).collect()
}

/// Replaces a file in one step, so that the server never reads it half written.
fn replace(path: &Path, text: impl AsRef<[u8]>) {
    let next = path.with_extension("next");
    std::fs::write(&next, text).unwrap();
    std::fs::rename(next, path).unwrap();
}

/// Returns the name and container id of each pod.
async fn pods(api: &Api<Pod>) -> Vec<(String, String)> {
    let listed = api.list(&ListParams::default()).await.unwrap();
    let running = listed
        .items
        .iter()
        .filter(|pod| pod.metadata.deletion_timestamp.is_none());
    let id = |pod: &Pod| {
        let statuses = pod.status.clone().unwrap().container_statuses.unwrap();
        statuses[0].container_id.clone().unwrap()
    };
    running.map(|pod| (pod.name_any(), id(pod))).collect()
}

fn names(pods: &[(String, String)]) -> Vec<&str> {
    pods.iter().map(|(name, _)| name.as_str()).collect()
}

#[tokio::test]
async fn changes_of_the_manifest_are_served() {
    let folder = kvindex_testkit::temp_dir();
    let file = folder.path().join("pods.yaml");
    let kubeconfig = folder.path().join("kubefake.kubeconfig");
    replace(&file, manifest(&[("a", 0), ("b", 0)]));
    let mut command = Command::new(env!("CARGO_BIN_EXE_kubefake"));
    command
        .arg("--manifest")
        .arg(&file)
        .arg("--kubeconfig")
        .arg(&kubeconfig)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut running = Running(command.spawn().unwrap());
    let mut lines = BufReader::new(running.0.stdout.take().unwrap()).lines();
    assert!(
        lines
            .next()
            .unwrap()
            .unwrap()
            .starts_with("serving 2 objects on http://127.0.0.1:")
    );
    assert_eq!(
        lines.next().unwrap().unwrap(),
        format!("export KUBECONFIG={}", kubeconfig.display())
    );
    let read = Kubeconfig::read_from(&kubeconfig).unwrap();
    let mut config = Config::from_custom_kubeconfig(read, &KubeConfigOptions::default())
        .await
        .unwrap();
    config.proxy_url = None;
    let api: Api<Pod> = Api::default_namespaced(Client::try_from(config).unwrap());
    let before = pods(&api).await;
    assert_eq!(names(&before), ["a", "b"]);
    // An invalid file changes nothing. Then one container restarts, one pod is removed and one is
    // added.
    replace(&file, "kind: [");
    let mut errors = BufReader::new(running.0.stderr.take().unwrap()).lines();
    assert!(errors.any(|line| {
        line.unwrap()
            .ends_with("still serving the previous version")
    }));
    assert_eq!(pods(&api).await, before);
    replace(&file, manifest(&[("b", 1), ("c", 0)]));
    let after = wait::until("the change is served", async || {
        wait::satisfies(pods(&api).await, |pods| names(pods) == ["b", "c"])
    })
    .await;
    assert_ne!(before[1].1, after[0].1, "a new container id");
}
