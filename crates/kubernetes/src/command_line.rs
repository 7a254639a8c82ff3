//! Reads the settings of vLLM or SGLang from a container's command line.
//!
//! The command line supplies what an engine cannot report: its HTTP port, and which of its ranks
//! run in this pod. It also supplies all other settings if the engine is still loading its model,
//! has no HTTP server, or is too old.

use kvindex_core::internal::EngineRole;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::net::{IpAddr, Ipv4Addr};

use super::shell::{self, ShellCommand, UNKNOWN, Variables};
use kvindex_engines::workers::{KvIdentity, KvProperty, RankRouting, RankSpread, TransferSettings};
use kvindex_engines::{EventSocket, read_vllm_transfer_config};

const EVENTS_FLAG: &str = "--kv-events-config";
const TRANSFER_FLAG: &str = "--kv-transfer-config";
/// The vLLM flags that determine the weights. vLLM reports these settings only in development mode.
const WEIGHT_FLAGS: [(KvProperty, &[&str]); 3] = [
    (KvProperty::Revision, &["--revision"]),
    (KvProperty::DataType, &["--dtype"]),
    (KvProperty::Quantization, &["--quantization", "-q"]),
];
/// The vLLM flags that change the model's own configuration.
const OVERRIDE_FLAGS: [&str; 7] = [
    "--hf-overrides",
    "--hf-config-path",
    "--quantization-config",
    "--code-revision",
    "--load-format",
    "--rope-scaling",
    "--rope-theta",
];
/// The flags that decide a request's tokens. The two engines of a pair each render the request.
const PROMPT_FLAGS: [&str; 3] = ["--tokenizer", "--tokenizer-revision", "--chat-template"];
/// Flags whose single value usually comes from a Secret, or from a pod field that discovery does
/// not read. An unknown word after one of them is taken as its value, not as further flags.
const OPAQUE_FLAGS: [&str; 3] = ["--api-key", "--hf-token", "--host"];
/// The default ports of the engines' HTTP servers.
pub(crate) const VLLM_PORT: u16 = 8000;
pub(crate) const SGLANG_PORT: u16 = 30_000;
/// The event endpoint that both engines use if `--kv-events-config` sets no `endpoint`.
const DEFAULT_ENDPOINT: &str = "tcp://*:5557";
/// The address that an engine binds for the host `*`.
pub(crate) const ANY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// Maximum characters of a value in a message.
const MAX_SHOWN: usize = 100;

/// Engine settings parsed from a container's command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EngineFlags {
    pub(crate) is_sglang: bool,
    pub(crate) launch: Launch,
    /// All names of the base model; empty if one of them is unknown.
    pub(crate) names: Vec<String>,
    /// The folder or repository of the model, if the command line shows it.
    pub(crate) model_path: Option<String>,
    pub(crate) http_port: Option<u16>,
    /// Whether the port may be set in a way that discovery cannot read. `http_port` is then only
    /// the default, or `None`.
    pub(crate) may_hide_port: bool,
    pub(crate) is_https: bool,
    /// The event ports of rank 0, or the reason why there are none.
    pub(crate) events: Result<EventPorts, NoEvents>,
    pub(crate) ranks: RankLayout,
    /// The engine's P/D role according to SGLang's `--disaggregation-mode`, or the `kv_role` of
    /// vLLM's connector.
    pub(crate) stage: Option<EngineRole>,
    /// vLLM's KV connectors and weight settings, which vLLM itself reports only in development
    /// mode. `None` for SGLang, which always reports them, or if the engine may receive flags that
    /// the command line does not show.
    pub(crate) transfer: Option<Box<TransferSettings>>,
    /// The settings of the weights that the command line spells out. They decide an engine's pairs,
    /// also if further flags may be hidden.
    pub(crate) written_weights: KvIdentity,
    /// The algorithm and the seed of vLLM's block hashes, as far as the pod sets them.
    pub(crate) hash_settings: KvIdentity,
    /// The container's image, and the volume that has the model's files. They come from the pod's
    /// spec, so they are known for any command line.
    pub(crate) origin: KvIdentity,
    /// The container's commands that start no engine. One of them may download the model.
    pub(crate) other_commands: Vec<Vec<String>>,
    /// Settings that could not be read, one sentence each.
    pub(crate) notes: Vec<String>,
}

/// The program that a command starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Launch {
    /// The OpenAI-compatible server of vLLM or SGLang.
    Server,
    /// An engine without an OpenAI-compatible server, such as a Dynamo worker. Only its events are
    /// usable.
    WithoutHttp,
    /// A program with some engine-like flags, such as a script, a benchmark or a router.
    Unknown,
}

/// Ports on which an engine publishes and replays its events, and serves snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EventPorts {
    pub(crate) publish: u16,
    pub(crate) replay: Option<u16>,
    pub(crate) snapshots: Option<u16>,
    /// The address that the engine binds.
    pub(crate) bound: IpAddr,
}

/// The reason why discovery knows no event port of a pod.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoEvents {
    #[error("the command line has no {EVENTS_FLAG}")]
    MissingFlag,
    /// The flag may be in a part of the command line that discovery cannot read.
    #[error("the command line has no {EVENTS_FLAG}; {0}")]
    HiddenFlag(String),
    #[error("{EVENTS_FLAG} needs \"publisher\": \"zmq\"")]
    WrongPublisher,
    #[error("{EVENTS_FLAG} needs \"enable_kv_cache_events\": true")]
    NotEnabled,
    /// The flag's value is invalid, or depends on a variable that discovery cannot resolve.
    #[error("{0}")]
    Unreadable(String),
    /// The container's command line starts no known engine, and the pod declares no event port.
    #[error("the engine reports no event port, and no port is named {port_name} (discovery.port)")]
    UndeclaredPort { port_name: String },
}

/// The data-parallel ranks that a container runs for an engine, which may span several pods. A
/// number is `None` if the flags do not determine it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RankLayout {
    /// Data-parallel ranks in all pods.
    pub(crate) total: Option<u32>,
    /// Ranks in this container. 0 if it runs only the HTTP server, or only a shard of another pod's
    /// rank.
    pub(crate) local: Option<u32>,
    /// First rank in this container.
    pub(crate) first: Option<u32>,
    /// Whether requests reach these ranks through another pod, the leader.
    pub(crate) is_follower: bool,
    /// Whether the pod's server passes requests to the ranks of all pods.
    pub(crate) reaches_all: bool,
    /// Host name or IP address of the rendezvous point for the engine's pods.
    pub(crate) coordinator: Option<String>,
    pub(crate) routing: RankRouting,
}

impl EngineFlags {
    /// Parses a container's command and arguments. Returns `None` if they do not start an engine.
    /// `group_index` is the pod's index in its LeaderWorkerSet group; it is used if the value of
    /// `--node-rank` cannot be read.
    pub(crate) fn parse(
        arguments: Vec<String>,
        mut variables: Variables,
        group_index: Option<u32>,
    ) -> Option<Self> {
        let commands = shell::commands(arguments, &mut variables);
        let line = FlagList::find_engine_command(&commands, group_index)?;
        let starts_no_engine = |words: &Vec<String>| {
            let other = FlagList::new(words.clone());
            other.0 != line.0 && other.launch() == Launch::Unknown
        };
        let all_words = commands.into_iter().map(|command| command.words);
        let other_commands = all_words.filter(starts_no_engine).collect();
        let is_sglang = line.is_sglang();
        let mut notes: Vec<String> = line.hidden_flags().into_iter().collect();
        let ranks = if is_sglang {
            line.sglang_ranks(group_index, &mut variables, &mut notes)
        } else {
            line.vllm_ranks(group_index, &mut variables, &mut notes)
        };
        let transfer = if is_sglang || line.may_hide_flags() {
            None
        } else {
            Some(Box::new(line.vllm_transfer(&mut variables)))
        };
        let hash_settings = if is_sglang {
            KvIdentity::default()
        } else {
            line.vllm_hash_settings(&mut variables)
        };
        let default_port = if is_sglang { SGLANG_PORT } else { VLLM_PORT };
        let launch = line.launch();
        Some(Self {
            is_sglang,
            launch,
            names: line.names(&mut notes),
            model_path: line.model_path().map(str::to_owned),
            http_port: if launch == Launch::WithoutHttp {
                None
            } else if line.has(&["--port"]) {
                line.number(&["--port"], &mut notes)
            } else {
                Some(default_port)
            },
            may_hide_port: match line.value(&["--port"]) {
                _ if launch == Launch::WithoutHttp => false,
                Some(port) => port.contains(UNKNOWN),
                None => launch == Launch::Unknown || line.hidden_flags().is_some(),
            },
            is_https: line.value(&["--ssl-certfile", "--ssl-keyfile"]).is_some(),
            events: line.events(&mut notes),
            ranks,
            stage: line.stage(),
            transfer,
            written_weights: line.written_weights(&mut variables),
            hash_settings,
            origin: KvIdentity::default(),
            other_commands,
            notes,
        })
    }
}

/// The fields of `--kv-events-config` that discovery uses.
#[derive(Deserialize)]
struct EventsConfig {
    enable_kv_cache_events: Option<bool>,
    publisher: Option<String>,
    endpoint: Option<String>,
    replay_endpoint: Option<String>,
    snapshot_endpoint: Option<String>,
    bind: Option<bool>,
}

/// The words of a command, normalized as the engines do: `--flag=value` becomes two words, and `_`
/// in a flag becomes `-`.
struct FlagList(Vec<String>);

impl FlagList {
    fn new(command: Vec<String>) -> Self {
        // Skip wrappers such as `nice -n 5`, which have flags of their own.
        let wrapper = command.windows(2).position(is_serve_command).unwrap_or(0);
        let mut words = Vec::new();
        for word in command
            .into_iter()
            .skip(wrapper)
            .filter(|word| !word.is_empty())
        {
            if word.starts_with('-') {
                let mut parts = word.splitn(2, '=');
                words.extend(parts.next().map(|flag| flag.replace('_', "-")));
                words.extend(parts.filter(|value| !value.is_empty()).map(str::to_owned));
            } else {
                words.push(word);
            }
        }
        Self(words)
    }

    /// Returns the command that most likely starts the engine. A script may contain one command for
    /// the leader pod and one for the follower pods, and choose between them with a condition that
    /// discovery cannot evaluate.
    fn find_engine_command(commands: &[ShellCommand], group_index: Option<u32>) -> Option<Self> {
        let is_follower = group_index.is_some_and(|index| index > 0);
        let lines = commands
            .iter()
            .map(|command| (Self::new(command.words.clone()), command.is_certain));
        let rated = lines.filter_map(|(line, is_certain)| {
            let fits = is_certain || line.has(&["--headless"]) == is_follower;
            Some(((line.likelihood()?, fits), line))
        });
        // On a tie, pick the first command: with `exec`, later ones never run.
        rated
            .rev()
            .max_by_key(|(rating, _)| *rating)
            .map(|(_, line)| line)
    }

    /// Scores how likely the command starts an engine; higher is more likely. Returns `None` if
    /// nothing suggests an engine.
    fn likelihood(&self) -> Option<u8> {
        if self.0.iter().any(|word| word.starts_with("--help")) {
            None
        } else if self.0.iter().any(|word| word.starts_with(EVENTS_FLAG)) {
            Some(3)
        } else if self.launch() != Launch::Unknown {
            Some(2)
        } else {
            self.has(&[
                "--model",
                "--model-path",
                "--served-model-name",
                "--headless",
            ])
            .then_some(1)
        }
    }

    fn launch(&self) -> Launch {
        let is_server_module = |word: &str| {
            let is_of_vllm = word.starts_with("vllm.entrypoints.") && word.contains("api_server");
            is_of_vllm || word == "sglang.launch_server"
        };
        let starts_server = |pair: &[String]| is_serve_command(pair) || is_server_module(&pair[1]);
        let has_server = self.0.windows(2).any(starts_server);
        let has_other_front = self.has(&[
            "dynamo.vllm",
            "dynamo.sglang",
            "vllm.entrypoints.grpc_server",
        ]);
        if has_other_front || has_server && self.has(&["--grpc", "--grpc-mode"]) {
            Launch::WithoutHttp
        } else if has_server {
            Launch::Server
        } else {
            Launch::Unknown
        }
    }

    fn is_sglang(&self) -> bool {
        let mut program = self
            .0
            .iter()
            .take_while(|word| !word.starts_with("--") && *word != "serve");
        let is_sglang = |word: &String| {
            matches!(
                word.rsplit('/').next(),
                Some("sglang" | "sglang.launch_server" | "dynamo.sglang")
            )
        };
        program.any(is_sglang) || self.has(&["--model-path"])
    }

    fn has(&self, flags: &[&str]) -> bool {
        self.0.iter().any(|word| flags.contains(&word.as_str()))
    }

    /// Returns the words after the last of these flags, up to the next flag.
    fn values(&self, flags: &[&str]) -> &[String] {
        let flag = self
            .0
            .iter()
            .rposition(|word| flags.contains(&word.as_str()));
        let rest = &self.0[flag.map_or(self.0.len(), |flag| flag + 1)..];
        &rest[..rest
            .iter()
            .take_while(|word| !word.starts_with('-'))
            .count()]
    }

    fn value(&self, flags: &[&str]) -> Option<&str> {
        self.values(flags).first().map(String::as_str)
    }

    /// Parses a flag's value as a number. Adds a note if that fails.
    fn number<T: std::str::FromStr>(&self, flags: &[&str], notes: &mut Vec<String>) -> Option<T> {
        let text = self.value(flags)?;
        text.parse()
            .inspect_err(|_| notes.push(unreadable(flags[0], text, "a number")))
            .ok()
    }

    /// Returns an explanatory note if the engine may receive flags that the command line does not
    /// show.
    fn hidden_flags(&self) -> Option<String> {
        if let Some(file) = self.value(&["--config"]) {
            return Some(format!(
                "the engine takes flags from the file {}, which discovery cannot read",
                shown(file)
            ));
        }
        // Look for a word whose value is unknown, such as an unresolved variable, because it may
        // expand to flags. Skip one that follows a flag: it is probably that flag's value.
        let pair = self
            .0
            .windows(2)
            .find(|pair| pair[1].starts_with(UNKNOWN) && !pair[0].starts_with('-'))?;
        Some(unreadable("an argument", &pair[1], ""))
    }

    /// Returns false only if every absent flag is certain to have its default value. This is
    /// stricter than [`Self::hidden_flags`], because a wrongly assumed default would let engines
    /// with different weights pull KV blocks from each other.
    fn may_hide_flags(&self) -> bool {
        let may_be_flags = |pair: &[String]| {
            pair[1].starts_with(UNKNOWN) && !OPAQUE_FLAGS.contains(&pair[0].as_str())
        };
        // Dynamo's launcher derives vLLM's settings from flags of its own.
        self.has(&["--config", "dynamo.vllm"]) || self.0.windows(2).any(may_be_flags)
    }

    /// Returns a `[flag, value]` pair for each occurrence of one of `flags`, including the form
    /// `--flag.field`.
    fn flag_value_pairs(&self, flags: &[&str]) -> Vec<&[String]> {
        let is_wanted = |pair: &&[String]| {
            let name = pair[0].split('.').next().unwrap_or_default();
            flags.contains(&name)
        };
        self.0.windows(2).filter(is_wanted).collect()
    }

    fn vllm_hash_settings(&self, variables: &mut Variables) -> KvIdentity {
        let mut settings = KvIdentity::default();
        if let Some(algorithm) = self.value(&["--prefix-caching-hash-algo"])
            && !algorithm.contains(UNKNOWN)
        {
            settings.set(KvProperty::HashAlgorithm, &shown(algorithm));
        }
        if let Some(seed) = variables.get("PYTHONHASHSEED") {
            settings.set(KvProperty::HashSeed, &shown(&seed));
        }
        settings
    }

    /// Returns the settings of the weights that the command line has. Assumes no default.
    fn written_weights(&self, variables: &mut Variables) -> KvIdentity {
        let mut weights = KvIdentity::default();
        if let Some(path) = self.path_as_reported(variables) {
            weights.set(KvProperty::ModelPath, path);
        }
        for (property, flags) in WEIGHT_FLAGS {
            if let Some(value) = self.value(flags)
                && value != "auto"
            {
                weights.set(property, readable(value));
            }
        }
        // SGLang reports its overrides itself.
        if !self.is_sglang() {
            let flags = [&OVERRIDE_FLAGS[..], &PROMPT_FLAGS].concat();
            let settings: Vec<_> = self.settings(&flags).collect();
            let is_unreadable = |(_, value): &(String, Value)| value == KvIdentity::UNREADABLE;
            if settings.iter().all(is_unreadable) && !settings.is_empty() {
                weights.set(KvProperty::ModelOverrides, KvIdentity::UNREADABLE);
            } else {
                weights.set_overrides(settings);
            }
        }
        weights
    }

    /// Returns the values of `flags`, each under the name that the engine has for it.
    fn settings(&self, flags: &[&str]) -> impl Iterator<Item = (String, Value)> {
        let pairs = self.flag_value_pairs(flags).into_iter();
        pairs.map(|pair| {
            let name = pair[0].trim_start_matches('-').replace('-', "_");
            (name, readable(&pair[1]).into())
        })
    }

    /// Returns the model's path if the engine will report it in the same spelling. This is stricter
    /// than [`Self::model_path`], because a wrong guess would separate equal engines.
    fn path_as_reported(&self, variables: &mut Variables) -> Option<&str> {
        // A script may pass another path to the engine.
        let has_program = !self.0.first()?.starts_with('-');
        if has_program && self.launch() == Launch::Unknown {
            return None;
        }
        let path = match self.0.as_slice() {
            [_, serve, path, ..] if serve == "serve" && !path.starts_with('-') => path.as_str(),
            _ => self.value(&["--model", "--model-path"])?,
        };
        // A shell may expand these characters.
        if path.contains([UNKNOWN, '~', '*', '?']) {
            return None;
        }
        // For a repository at ModelScope or with GGUF files, SGLang reports its local copy.
        let is_repository = !path.starts_with('/') && !path.contains("://");
        // `owner/repo:Q4_K_M` selects a GGUF file too.
        let is_gguf = path.to_ascii_lowercase().contains("gguf") || path.contains(':');
        let uses_modelscope = variables.get("SGLANG_USE_MODELSCOPE").is_some();
        let is_copied = self.is_sglang() && is_repository && (is_gguf || uses_modelscope);
        (!is_copied).then_some(path)
    }

    fn vllm_transfer(&self, variables: &mut Variables) -> TransferSettings {
        let mut settings = TransferSettings::default();
        for (property, flags) in WEIGHT_FLAGS {
            let value = match self.flag_value_pairs(flags).as_slice() {
                [] => KvIdentity::DEFAULT.to_owned(),
                [[_, value]] if value == "auto" => KvIdentity::DEFAULT.to_owned(),
                [[_, value]] => value.clone(),
                several => several.concat().join(" "),
            };
            if !value.contains(UNKNOWN) {
                settings.identity.set(property, &value);
            }
        }
        let overrides = self.flag_value_pairs(&OVERRIDE_FLAGS);
        if !overrides.iter().any(|pair| pair[1].contains(UNKNOWN)) {
            let identity = &mut settings.identity;
            identity.set(KvProperty::ModelOverrides, KvIdentity::DEFAULT);
            identity.set_overrides(self.settings(&OVERRIDE_FLAGS));
        }
        let config = match self.flag_value_pairs(&[TRANSFER_FLAG]).as_slice() {
            // `--kv-offloading-size` makes vLLM choose a connector itself.
            [] if self.has(&["--kv-offloading-size"]) => None,
            [] => Some(Value::Null),
            [[flag, json]] if flag == TRANSFER_FLAG => serde_json::from_str(json).ok(),
            _ => None,
        };
        if let Some(config) = config {
            read_vllm_transfer_config(&mut settings, &config, |name| variables.get(name));
        }
        settings
    }

    fn names(&self, notes: &mut Vec<String>) -> Vec<String> {
        let names = match self.values(&["--served-model-name"]) {
            [] => self
                .value(&["--model", "--model-path"])
                .or(self.model_argument())
                .into_iter()
                .collect(),
            // An unknown word after the first name probably expands to further flags.
            [first, more @ ..] => {
                let more = more.iter().take_while(|name| !name.starts_with(UNKNOWN));
                std::iter::once(first)
                    .chain(more)
                    .map(String::as_str)
                    .collect::<Vec<_>>()
            }
        };
        if let Some(name) = names.iter().find(|name| name.contains(UNKNOWN)) {
            notes.push(unreadable("the model's name", name, ""));
            return Vec::new();
        }
        names.into_iter().map(str::to_owned).collect()
    }

    fn stage(&self) -> Option<EngineRole> {
        let config = self.value(&[TRANSFER_FLAG]).unwrap_or_default();
        let config: Value = serde_json::from_str(config).unwrap_or_default();
        let mode = self.value(&["--disaggregation-mode"]);
        match mode.or(config["kv_role"].as_str())? {
            "prefill" | "kv_producer" => Some(EngineRole::Prefill),
            "decode" | "kv_consumer" => Some(EngineRole::Decode),
            _ => None,
        }
    }

    fn model_path(&self) -> Option<&str> {
        // An absolute path as the first word is the model if the container uses the entry point of
        // vLLM's image, `vllm serve`. Otherwise it is a program.
        let first_word = self.0.first().filter(|word| word.starts_with('/'));
        self.value(&["--model", "--model-path"])
            .or(self.model_argument())
            .or(first_word.map(String::as_str))
    }

    /// Returns the model if it is given as a positional argument.
    fn model_argument(&self) -> Option<&str> {
        let Some(serve) = self.0.iter().position(|word| word == "serve") else {
            // Without `serve`, the first word may be the model, because the entry point of vLLM's
            // image is already `vllm serve`.
            let first = self.0.first()?;
            return (first.contains('/') && !first.starts_with(['/', '.', '-']))
                .then_some(first.as_str());
        };
        let is_argument = |word: &String| !word.starts_with('-') && !word.contains('=');
        let mut pairs = self.0[serve..].windows(2);
        pairs
            .find(|pair| !pair[0].starts_with('-') && is_argument(&pair[1]))
            .map(|pair| pair[1].as_str())
    }

    fn events(&self, notes: &mut Vec<String>) -> Result<EventPorts, NoEvents> {
        let is_sglang = self.is_sglang();
        let config = self.events_config()?;
        let publisher = config.publisher.as_deref();
        if is_sglang && publisher != Some("zmq") || publisher == Some("null") {
            return Err(NoEvents::WrongPublisher);
        }
        if !is_sglang && config.enable_kv_cache_events != Some(true) {
            return Err(NoEvents::NotEnabled);
        }
        // docs/engines/configuration.md lists which endpoints an engine binds.
        let endpoint = config.endpoint.as_deref().unwrap_or(DEFAULT_ENDPOINT);
        let host = endpoint
            .strip_prefix("tcp://")
            .and_then(|rest| Some(rest.rsplit_once(':')?.0));
        let is_wildcard =
            matches!(host, Some("*" | "[::]")) || is_sglang && host == Some("0.0.0.0");
        let Some(publish) = endpoint_port(endpoint).filter(|_| config.bind.unwrap_or(is_wildcard))
        else {
            let expected = "a fixed port that the engine binds, such as tcp://*:5557";
            let note = unreadable("the events' endpoint", endpoint, expected);
            return Err(NoEvents::Unreadable(note));
        };
        let replay = config.replay_endpoint.as_deref();
        let snapshots = config.snapshot_endpoint.as_deref();
        for (field, endpoint) in [
            ("replay_endpoint", replay),
            ("snapshot_endpoint", snapshots),
        ] {
            if let Some(endpoint) = endpoint.filter(|endpoint| endpoint_port(endpoint).is_none()) {
                notes.push(unreadable(field, endpoint, "a fixed TCP port"));
            }
        }
        Ok(EventPorts {
            publish,
            replay: replay.and_then(endpoint_port),
            snapshots: snapshots.and_then(endpoint_port),
            bound: EventSocket::parse(endpoint, 0)
                .and_then(|socket| socket.ip)
                .unwrap_or(ANY_IPV4),
        })
    }

    /// Reads `--kv-events-config JSON` and vLLM's `--kv-events-config.FIELD VALUE`.
    fn events_config(&self) -> Result<EventsConfig, NoEvents> {
        let json = self.value(&[EVENTS_FLAG]);
        let invalid = || {
            let expected = "a valid JSON object; check its quotes";
            NoEvents::Unreadable(unreadable(EVENTS_FLAG, json.unwrap_or("…"), expected))
        };
        let mut fields: Map<String, Value> =
            serde_json::from_str(json.unwrap_or("{}")).map_err(|_| invalid())?;
        for pair in self.0.windows(2) {
            if let Some(field) = pair[0]
                .strip_prefix(EVENTS_FLAG)
                .and_then(|rest| rest.strip_prefix('.'))
            {
                let value = pair[1]
                    .to_lowercase()
                    .parse()
                    .map_or_else(|_| pair[1].as_str().into(), Value::Bool);
                fields.insert(field.replace('-', "_"), value);
            }
        }
        if json.is_none() && fields.is_empty() {
            let unknown = self.0.iter().rfind(|word| word.starts_with(UNKNOWN));
            let cause = self
                .hidden_flags()
                .or(unknown.map(|word| unreadable("an argument", word, "")));
            return Err(cause.map_or(NoEvents::MissingFlag, NoEvents::HiddenFlag));
        }
        serde_json::from_value(fields.into()).map_err(|_| invalid())
    }

    fn vllm_ranks(
        &self,
        group_index: Option<u32>,
        variables: &mut Variables,
        notes: &mut Vec<String>,
    ) -> RankLayout {
        let mut number = |flags: &[&str]| self.number::<u32>(flags, notes);
        let total = number(&["--data-parallel-size", "-dp"]);
        let nodes = number(&["--nnodes", "-n"]).filter(|nodes| *nodes > 1);
        let node = if self.has(&["--node-rank", "-r"]) {
            number(&["--node-rank", "-r"]).or(group_index)
        } else {
            Some(0)
        };
        // vLLM places all pipeline stages of a rank before the next rank, so they do not count.
        let share = nodes
            .zip(node)
            .map(|(nodes, node)| RankSpread::new(total.unwrap_or(1), nodes, 1).on_machine(node));
        let is_external = self.has(&[
            "--data-parallel-rank",
            "-dpn",
            "--data-parallel-external-lb",
            "-dpe",
        ]);
        let local = number(&["--data-parallel-size-local", "-dpl"]).or(is_external.then_some(1));
        let first = number(&["--data-parallel-rank", "-dpn"])
            .or(number(&["--data-parallel-start-rank", "-dpr"]));
        let is_follower = self.has(&["--headless"]);
        let has_rust_server = variables
            .get("VLLM_USE_RUST_FRONTEND")
            .is_some_and(|value| value == "1");
        let has_port_per_rank = self.has(&["--data-parallel-multi-port-external-lb", "-dpm"]);
        // A start rank implies hybrid load balancing.
        let is_hybrid = first.is_some() || self.has(&["--data-parallel-hybrid-lb", "-dph"]);
        let reaches_all = !(is_follower || is_external || is_hybrid || has_port_per_rank);
        let routing = if has_port_per_rank {
            RankRouting::PortPerRank
        } else if is_follower || has_rust_server || reaches_all && local == Some(0) {
            RankRouting::GlobalHeader
        } else {
            RankRouting::LocalHeader
        };
        let first_by_node = node.filter(|node| *node > 0 && routing == RankRouting::PortPerRank);
        let first_by_node = first_by_node
            .zip(local)
            .map(|(node, local)| node.saturating_mul(local));
        let shared = share.as_ref().map(|ranks| ranks.end - ranks.start);
        RankLayout {
            total,
            local: shared.filter(|count| *count == 0).or(local).or(shared),
            first: first.or(first_by_node).or(share.map(|ranks| ranks.start)),
            is_follower,
            reaches_all,
            coordinator: self
                .host(&["--data-parallel-address", "-dpa"])
                .or(self.host(&["--master-addr"])),
            routing,
        }
    }

    fn sglang_ranks(
        &self,
        group_index: Option<u32>,
        variables: &mut Variables,
        notes: &mut Vec<String>,
    ) -> RankLayout {
        let mut number = |flags: &[&str]| self.number::<u32>(flags, notes);
        let attention = number(&["--attn-dp-size", "--attention-data-parallel-size"])
            .filter(|ranks| *ranks > 1);
        let total = attention.or(number(&["--dp-size", "--data-parallel-size", "--dp"]));
        let stages = number(&["--pp-size", "--pipeline-parallel-size", "--pp"]).unwrap_or(1);
        let nodes = number(&["--nnodes"]);
        let node = if self.has(&["--node-rank"]) {
            number(&["--node-rank"]).or(group_index)
        } else {
            Some(0)
        };
        let share = nodes.map(|nodes| {
            RankSpread::new(total.unwrap_or(1), nodes, stages).on_machine(node.unwrap_or(0))
        });
        let local = share.as_ref().map(|ranks| ranks.end - ranks.start);
        // With the Rust server, each rank serves its own requests, on its own machine.
        let has_port_per_rank = variables
            .get("SGLANG_RUST_SERVER")
            .is_some_and(|value| ["1", "true", "yes", "y"].contains(&&*value.to_lowercase()));
        let serves_itself = has_port_per_rank && local != Some(0);
        RankLayout {
            total,
            local,
            first: node.and(share).map(|ranks| ranks.start),
            is_follower: node.is_some_and(|node| node > 0) && !serves_itself,
            reaches_all: node == Some(0) && !has_port_per_rank,
            coordinator: self.host(&["--dist-init-addr", "--nccl-init-addr"]),
            routing: if has_port_per_rank {
                RankRouting::PortPerRank
            } else {
                RankRouting::GlobalHeader
            },
        }
    }

    /// Returns the host of a flag's `HOST` or `HOST:PORT`.
    fn host(&self, flags: &[&str]) -> Option<String> {
        let text = self.value(flags)?;
        let is_address = text.parse::<IpAddr>().is_ok();
        let host = text
            .rsplit_once(':')
            .filter(|_| !is_address)
            .map_or(text, |(host, _)| host);
        Some(host.trim_matches(['[', ']']).to_owned())
    }
}

/// Returns whether two words are `vllm serve` or `sglang serve`.
fn is_serve_command(pair: &[String]) -> bool {
    let program = pair[0].rsplit('/').next();
    matches!(
        program,
        Some("vllm" | "vllm.entrypoints.cli.main" | "sglang")
    ) && pair[1] == "serve"
}

fn endpoint_port(endpoint: &str) -> Option<u16> {
    endpoint
        .strip_prefix("tcp://")?
        .rsplit_once(':')?
        .1
        .parse()
        .ok()
        .filter(|port| *port > 0)
}

/// Returns why a value cannot be used: it is unknown, or else it is not what is `expected`.
fn unreadable(subject: &str, value: &str, expected: &str) -> String {
    if value.contains(UNKNOWN) {
        format!(
            "{subject} is {}: the script computes it, or a variable has no value in the pod's spec",
            shown(value)
        )
    } else {
        format!("{subject} is {}, must be {expected}", shown(value))
    }
}

fn readable(value: &str) -> &str {
    if value.contains(UNKNOWN) {
        KvIdentity::UNREADABLE
    } else {
        value
    }
}

fn shown(value: &str) -> String {
    value
        .chars()
        .take(MAX_SHOWN)
        .map(|next| if next == UNKNOWN { '$' } else { next })
        .collect()
}

#[cfg(test)]
#[path = "command_line_test.rs"]
mod tests;
