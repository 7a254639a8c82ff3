//! Advice on engine flags, shared by the router's startup output and `doctor`.

use kvindex_client::v1;
use kvindex_core::EngineKind;
use kvindex_engines::{EventAdvice, engine_command};

/// Placeholder for the model in the suggested launch command. The real value is unknown, because an
/// engine reports its served model name, not the path that it loaded.
const MODEL: &str = "MODEL";

/// Converts the API's engine kind, which defaults to vLLM.
pub(crate) fn engine_kind(engine: v1::EngineKind) -> EngineKind {
    match engine {
        v1::EngineKind::Unspecified | v1::EngineKind::Vllm => EngineKind::Vllm,
        v1::EngineKind::Sglang => EngineKind::Sglang,
        v1::EngineKind::Other => EngineKind::Other,
    }
}

/// Returns where a worker's engine should publish its events.
pub(crate) fn event_advice(worker: &v1::Worker) -> EventAdvice {
    let kind = engine_kind(worker.engine());
    EventAdvice::for_engine(kind, worker.engine_version.as_deref(), worker.address())
}

/// Returns a line of advice, followed by the indented command that launches the engine.
pub(crate) fn command_advice(kind: EngineKind, events: EventAdvice) -> String {
    let command = engine_command(kind, MODEL, events).replace('\n', "\n  ");
    let mut advice = format!(
        "This command has all flags. Keep your other flags; engines on one machine need different ports:\n  {command}"
    );
    if let Some(registration) = events.registration() {
        advice += &format!(
            "\nThen give the node these ports. For an engine with several ranks, `kvindex register` also needs --data-parallel-size:\n  {registration}"
        );
    }
    if events != EventAdvice::BindAll {
        advice += "\nThe events contain prompts, so their ports stay on loopback. An engine in a container or on several machines needs tcp://*:PORT for both, and a firewall.";
    }
    advice
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    /// The model of the documentation's examples.
    const EXAMPLE_MODEL: &str = "Qwen/Qwen3-8B";

    /// Extracts the commands that start an engine with KV events from a page's code blocks, without
    /// their indentation.
    fn commands_in(page: &str, program: &str) -> Vec<String> {
        let mut commands = Vec::new();
        for block in page.split("```").skip(1).step_by(2) {
            let mut lines = block.lines().map(str::trim);
            while let Some(first) = lines.find(|line| line.starts_with(program)) {
                let mut command = first.to_owned();
                while command.ends_with('\\') {
                    command += "\n  ";
                    command += lines.next().unwrap();
                }
                commands.push(command);
            }
        }
        commands.retain(|command| command.contains("--kv-events-config"));
        commands
    }

    #[test]
    fn guide_has_the_values_for_loopback() {
        let page = include_str!("../../docs/engines/configuration.md");
        let local = std::net::Ipv4Addr::LOCALHOST;
        let binding = EventAdvice::BindLoopback(local);
        let vllm = engine_command(EngineKind::Vllm, EXAMPLE_MODEL, binding);
        assert!(page.contains(&vllm), "{vllm}");
        let sglang = engine_command(EngineKind::Sglang, EXAMPLE_MODEL, binding);
        let flag = sglang.lines().last().unwrap().trim();
        assert!(page.contains(flag), "{flag}");
        let registration = EventAdvice::ConnectOnLoopback(local).registration();
        assert!(page.contains(&registration.unwrap()));
    }

    #[test]
    fn every_page_has_the_same_engine_command() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let folders = [
            ".",
            "docs",
            "docs/debug",
            "docs/engines",
            "docs/operate",
            "docs/reference",
            "docs/router",
            "docs/router/reference",
            "docs/use",
            "deploy",
            "python",
        ];
        let files = folders
            .iter()
            .flat_map(|folder| root.join(folder).read_dir().unwrap())
            .map(|file| file.unwrap().path())
            .filter(|file| file.extension() == Some("md".as_ref()));
        let mut found = Vec::new();
        for file in files {
            let page = std::fs::read_to_string(&file).unwrap();
            let name = file.file_name().unwrap().to_str().unwrap();
            for (kind, program) in [
                (EngineKind::Vllm, "vllm serve"),
                (EngineKind::Sglang, "python -m sglang.launch_server"),
            ] {
                for command in commands_in(&page, program) {
                    // A page may add further flags.
                    let wanted = engine_command(kind, MODEL, EventAdvice::BindAll);
                    let command = command.replace(EXAMPLE_MODEL, MODEL);
                    assert!(command.starts_with(&wanted), "{name}:\n{command}");
                    found.push(format!("{name} {}", kind.name()));
                }
            }
        }
        for expected in [
            "README.md vllm",
            "configuration.md vllm",
            "configuration.md sglang",
        ] {
            assert!(found.iter().any(|seen| seen == expected), "{expected}");
        }
    }
}
