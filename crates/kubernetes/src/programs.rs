//! Recognizes programs that often run in an engine's image but are not engines. They must receive
//! neither requests nor the engines' API key.
//!
//! The list goes by names. An unknown program in an engine's image is asked for its models, with
//! the key, and becomes no worker.

use super::shell::{self, Variables};

/// A program that is not an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
pub(crate) enum OtherProgram {
    #[strum(to_string = "a Ray worker")]
    RayWorker,
    #[strum(to_string = "a render server")]
    RenderServer,
    #[strum(to_string = "a router or a proxy")]
    Router,
    #[strum(to_string = "the server of a shared cache")]
    CacheServer,
}

impl OtherProgram {
    /// Returns the first such program that a container with these arguments may run.
    pub(crate) fn find(arguments: Vec<String>, mut variables: Variables) -> Option<Self> {
        let commands = shell::commands(arguments, &mut variables);
        commands
            .iter()
            .find_map(|command| Self::from_command(&command.words))
    }

    fn from_command(words: &[String]) -> Option<Self> {
        let program = program_name(words)?;
        let has = |prefix: &str| words.iter().any(|word| word.starts_with(prefix));
        let is_named = |names: &[&str]| names.iter().any(|name| program.contains(name));
        let joins_ray = program == "ray" && has("start") && !has("--head");
        // `--ray_address` is a flag of vLLM's multi-node-serving.sh.
        if joins_ray || has("--ray_address") {
            return Some(Self::RayWorker);
        }
        if is_named(&[".render"]) || words.windows(2).any(|pair| pair == ["launch", "render"]) {
            return Some(Self::RenderServer);
        }
        if is_named(&["router", "proxy", "mini_lb", "dynamo.frontend"]) {
            return Some(Self::Router);
        }
        is_named(&["lmcache", "mooncake_master"]).then_some(Self::CacheServer)
    }
}

/// Returns the file name of a command's program, or of the script or module that an interpreter
/// runs.
fn program_name(words: &[String]) -> Option<&str> {
    let operands = words.iter().take_while(|word| !word.starts_with("--"));
    let mut names = operands
        .filter(|word| !word.starts_with('-'))
        .filter_map(|path| path.rsplit('/').next());
    names.find(|name| !name.starts_with("python") && !matches!(*name, "bash" | "sh"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_recognized_by_their_names_and_not_by_their_arguments() {
        use OtherProgram::{CacheServer, RayWorker, RenderServer, Router};
        for (script, expected) in [
            (
                "ulimit -n 9; ray start --address=h:1 --block",
                Some(RayWorker),
            ),
            (
                "bash /x/multi-node-serving.sh worker --ray_address=h",
                Some(RayWorker),
            ),
            ("exec vllm launch render m --port 8000", Some(RenderServer)),
            (
                "python3 -m sglang_router.launch_router --model-path m",
                Some(Router),
            ),
            ("python3 /x/toy_proxy_server.py --port 1", Some(Router)),
            (
                "/opt/venv/bin/lmcache_server 0.0.0.0 8100",
                Some(CacheServer),
            ),
            ("ray start --head --block", None),
            (
                "unset http_proxy; pip install sglang-router; /start.sh",
                None,
            ),
            ("/start.sh org/router-model --proxy p", None),
        ] {
            let arguments = ["sh", "-c", script].map(str::to_owned).into();
            assert_eq!(
                OtherProgram::find(arguments, Variables::default()),
                expected,
                "{script}"
            );
        }
    }
}
