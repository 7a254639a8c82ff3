//! Finds the engines that serve a request's `model`, which may be an alias or a LoRA adapter.

use kvindex_core::EngineKind;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The value of `model` that SGLang assumes if a request has none. Its examples also send it.
pub const SGLANG_DEFAULT_NAME: &str = "default";

/// What an engine lists in `/v1/models`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServedModels {
    /// Names of the base model.
    pub names: Vec<String>,
    /// Names of the loaded LoRA adapters.
    pub adapters: Vec<String>,
    /// The path of each adapter that the engine lists with one. vLLM's block hashes cover it.
    pub adapter_paths: BTreeMap<String, String>,
    /// The engine's `max_model_len`, if reported: the maximum tokens of a prompt and its output
    /// together.
    pub longest_sequence: Option<u32>,
    /// The software that the engine has identified itself as. Unlike [`EngineModel::kind`], it is
    /// never a default.
    pub software: Option<EngineKind>,
}

/// What is known about the model of one engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineModel {
    /// The model's name in the index; `None` if the index does not know the engine.
    pub indexed: Option<String>,
    /// The engine's software.
    pub kind: EngineKind,
    /// The engine's models and adapters; `None` until it has listed them.
    pub served: Option<ServedModels>,
}

/// The engines for a request, and the names for a query about its prompt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelSelection<E> {
    /// The engines, in the order given.
    pub engines: Vec<E>,
    /// The model's name in the index; `None` if no engine is indexed, or if the engines serve
    /// several models and the request selects none of them. Some of `engines` may be indexed under
    /// another name.
    pub model: Option<String>,
    /// The LoRA adapter, as the engines' events name it.
    pub adapter: Option<String>,
    /// How the engines list the requested name.
    pub listing: NameListing,
}

/// How one engine reads a request's `model`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResolvedName<'a> {
    /// How the engine lists the name.
    pub listing: NameListing,
    /// The LoRA adapter that the engine uses, as its events name it; `None` for the base model.
    pub adapter: Option<&'a str>,
}

/// How the engines list the model name of a request. If they differ, the first variant counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameListing {
    /// The request names a base model, or no model.
    Model,
    /// An engine lists the name as an adapter.
    Adapter,
    /// No engine lists the name.
    Unlisted,
}

/// Which engines of a fleet with one model get a request whose name no engine lists.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UnlistedNames {
    /// Only the engines that refuse a name which they do not serve. Any other engine would answer
    /// in place of a model that is still loading, or has left.
    #[default]
    CheckingEngines,
    /// All engines, so the model answers to any name that its engines accept.
    AllEngines,
}

/// No engine serves a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no engine serves the model {0:?}; GET /v1/models lists the names")]
pub struct UnknownModel(pub String);

impl EngineModel {
    /// Returns the maximum tokens of a prompt and its output together, if the engine reported it.
    #[must_use]
    pub fn longest_sequence(&self) -> Option<u32> {
        self.served.as_ref()?.longest_sequence
    }

    /// Returns true if the engine is known to refuse a name that it does not serve. Only vLLM does.
    /// SGLang and llama.cpp answer any name with their model.
    #[must_use]
    pub fn checks_names(&self) -> bool {
        self.software() == Some(EngineKind::Vllm)
    }

    /// Returns the software that the engine has identified itself as.
    #[must_use]
    pub fn software(&self) -> Option<EngineKind> {
        self.served.as_ref()?.software
    }

    /// Returns true if the engine says that it is SGLang, or else if its worker does.
    #[must_use]
    pub fn is_sglang(&self) -> bool {
        self.software().unwrap_or(self.kind) == EngineKind::Sglang
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        let listed = self.served.iter().flat_map(|served| &served.names);
        self.indexed.iter().chain(listed)
    }

    /// Returns true if `name` is a name of the base model.
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        self.names().any(|known| known == name)
    }

    fn adapters(&self) -> impl Iterator<Item = &String> {
        self.served.iter().flat_map(|served| &served.adapters)
    }

    /// Returns how the engine reads a request's `model`. Router, `Match` and `Tokenize` all rely on
    /// this function.
    ///
    /// | `model` | vLLM | SGLang |
    /// |---|---|---|
    /// | a name of the base model | the base model | the base model |
    /// | `sql` | the adapter `sql` | the base model, although it lists `sql` |
    /// | `m:sql` | the adapter `m:sql` | the adapter `sql` |
    ///
    /// Other engines are assumed to follow vLLM. If that is wrong, a match is only too short.
    #[must_use]
    pub fn resolve<'a>(&self, name: &'a str) -> ResolvedName<'a> {
        self.resolve_with(name, |listed| self.adapters().any(|known| known == listed))
    }

    fn resolve_with<'a>(&self, name: &'a str, lists: impl Fn(&str) -> bool) -> ResolvedName<'a> {
        let resolved = |is_listed: bool, adapter: Option<&'a str>| ResolvedName {
            listing: if is_listed {
                NameListing::Adapter
            } else {
                NameListing::Unlisted
            },
            adapter: adapter.filter(|adapter| !adapter.is_empty()),
        };
        if self.has_name(name) {
            return ResolvedName {
                listing: NameListing::Model,
                adapter: None,
            };
        }
        if !self.is_sglang() {
            return resolved(lists(name), Some(name));
        }
        let mut bases = self.names();
        let after_base = bases.find_map(|base| name.strip_prefix(base.as_str())?.strip_prefix(':'));
        match (after_base, name.split_once(':')) {
            (Some(adapter), _) => resolved(lists(adapter.trim()), Some(adapter.trim())),
            // SGLang ignores another base, but that name may be meant for another model's engines.
            (None, Some((_, adapter))) => resolved(false, Some(adapter.trim())),
            (None, None) => resolved(lists(name), None),
        }
    }

    /// Returns true if the engine lists the adapter that a request's `model` names.
    #[must_use]
    pub fn has_adapter(&self, name: &str) -> bool {
        self.resolve(name).listing == NameListing::Adapter
    }

    /// Calls `visit` with each value of `model` that the engine's list suggests to a client, and
    /// with its meaning. O(names × adapters).
    pub fn for_each_name(&self, mut visit: impl FnMut(&str, ResolvedName<'_>)) {
        let adapters: BTreeSet<&str> = self.adapters().map(String::as_str).collect();
        let mut names: BTreeSet<_> = self.names().chain(self.adapters()).cloned().collect();
        if self.is_sglang() {
            names.retain(|name| self.has_name(name) || !name.contains(':'));
            names.insert(SGLANG_DEFAULT_NAME.into());
            for base in self.names() {
                names.extend(adapters.iter().map(|adapter| format!("{base}:{adapter}")));
            }
        }
        for name in &names {
            visit(
                name,
                self.resolve_with(name, |listed| adapters.contains(listed)),
            );
        }
    }
}

/// Returns the engines that serve `name`. O(engines × their names).
///
/// An adapter's name selects the engines that list it. A model's name also selects engines of that
/// model that have not listed their names yet.
///
/// A name that no engine lists selects the engines that list no names. If all engines serve the
/// same model, it also selects those that `unlisted` allows, because vLLM may load an adapter of
/// that name. In such a fleet, SGLang's `default` selects the SGLang engines.
///
/// Engines that share a name may have different models in the index, for example a canary that was
/// started with `--served-model-name canary m`. The selected model is then the one indexed under
/// the requested name, or else the one with the most engines.
///
/// # Errors
/// If the name selects no engine.
pub fn select_model<E>(
    engines: Vec<E>,
    name: Option<&str>,
    unlisted: UnlistedNames,
    model_of: impl Fn(&E) -> &EngineModel,
) -> Result<ModelSelection<E>, UnknownModel> {
    let models: Vec<_> = engines.iter().map(&model_of).collect();
    let Some(name) = name else {
        let model = common_name(&models).and_then(|name| main_model(&models, name));
        return Ok(ModelSelection {
            engines,
            model,
            adapter: None,
            listing: NameListing::Model,
        });
    };
    let listings = models.iter().map(|model| model.resolve(name).listing);
    let listing = listings.min().unwrap_or(NameListing::Unlisted);
    let has_one_model =
        common_name(&models).is_some() || models.iter().all(|model| model.indexed.is_none());
    let mut naming = models.clone();
    naming.retain(|model| model.has_name(name));
    let named_model = main_model(&naming, name);
    let is_sglang_default =
        name == SGLANG_DEFAULT_NAME && models.iter().any(|model| model.is_sglang());
    let is_selected = |model: &EngineModel| {
        let is_silent = model.served.is_none();
        match listing {
            NameListing::Model => {
                let may_be_of_model =
                    model.indexed == named_model || model.indexed.is_none() && has_one_model;
                model.has_name(name) || is_silent && may_be_of_model
            }
            NameListing::Adapter => model.has_adapter(name),
            NameListing::Unlisted if has_one_model && unlisted == UnlistedNames::AllEngines => true,
            NameListing::Unlisted if has_one_model && is_sglang_default => model.is_sglang(),
            NameListing::Unlisted => {
                // SGLang always has a list, so a silent one has only not been read yet.
                let lists_no_names = is_silent && !model.is_sglang();
                lists_no_names || has_one_model && model.checks_names()
            }
        }
    };

    let mut selected = models;
    selected.retain(|model| is_selected(model));
    if selected.is_empty() {
        return Err(UnknownModel(name.into()));
    }
    let model = match listing {
        NameListing::Model => named_model.clone(),
        NameListing::Adapter => main_model(&selected, name),
        NameListing::Unlisted => {
            common_name(&selected).and_then(|common| main_model(&selected, common))
        }
    };
    // If the engines disagree, match the adapter. That is too short for some, and too long for none.
    let mut indexed = selected.iter().filter(|model| model.indexed.is_some());
    let adapter = match listing {
        NameListing::Model => None,
        NameListing::Adapter | NameListing::Unlisted => {
            indexed.find_map(|model| model.resolve(name).adapter.map(str::to_owned))
        }
    };
    let mut engines = engines;
    engines.retain(|engine| is_selected(model_of(engine)));
    Ok(ModelSelection {
        engines,
        model,
        adapter,
        listing,
    })
}

/// Returns the names of the models that these engines serve, as far as they are known. Aliases and
/// adapters are no further models, so engines that share a model give one name.
pub fn distinct_models<'a>(engines: &[&'a EngineModel]) -> BTreeSet<&'a str> {
    let mut named = engines.to_vec();
    named.retain(|engine| engine.names().next().is_some());
    let first_names = named.iter().filter_map(|engine| engine.names().next());
    let names: BTreeSet<&str> = first_names.map(String::as_str).collect();
    let is_common = |name: &&&str| named.iter().all(|engine| engine.has_name(name));
    match names.iter().find(is_common) {
        Some(common) => BTreeSet::from([*common]),
        None => names,
    }
}

/// Returns an indexed model name that all indexed engines serve.
fn common_name<'a>(engines: &[&'a EngineModel]) -> Option<&'a str> {
    let indexed = || engines.iter().filter(|engine| engine.indexed.is_some());
    let names: BTreeSet<&'a str> = engines
        .iter()
        .copied()
        .filter_map(|engine| engine.indexed.as_deref())
        .collect();
    names
        .into_iter()
        .find(|name| indexed().all(|engine| engine.has_name(name)))
}

/// Returns the indexed model to match a request against: `name` if an engine is indexed under it,
/// or else the model with the most engines.
fn main_model(engines: &[&EngineModel], name: &str) -> Option<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for model in engines
        .iter()
        .filter_map(|engine| engine.indexed.as_deref())
    {
        *counts.entry(model).or_default() += 1;
    }
    let (model, _) = counts
        .into_iter()
        .max_by_key(|(model, count)| (*model == name, *count, Reverse(*model)))?;
    Some(model.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine(kind: EngineKind, names: &[&str], adapters: &[&str]) -> EngineModel {
        let owned = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect();
        let served = Some(ServedModels {
            names: owned(names),
            adapters: owned(adapters),
            software: Some(kind),
            ..ServedModels::default()
        });
        EngineModel {
            indexed: Some(names[0].into()),
            kind,
            served,
        }
    }

    /// Formats the selected engines' positions, the model and the adapter as one string.
    fn select(engines: &[EngineModel], name: Option<&str>) -> String {
        select_with(engines, name, UnlistedNames::default())
    }

    fn select_with(engines: &[EngineModel], name: Option<&str>, unlisted: UnlistedNames) -> String {
        let numbered = engines.iter().enumerate().collect();
        match select_model(numbered, name, unlisted, |(_, model)| model) {
            Ok(ModelSelection {
                engines,
                model,
                adapter,
                ..
            }) => {
                let positions: String = engines
                    .iter()
                    .map(|(position, _)| position.to_string())
                    .collect();
                format!(
                    "{positions} {} {}",
                    model.as_deref().unwrap_or("-"),
                    adapter.as_deref().unwrap_or("-")
                )
            }
            Err(UnknownModel(_)) => "unknown".to_owned(),
        }
    }

    #[test]
    fn names_select_the_engines_that_list_them() {
        let engines = [
            engine(EngineKind::Vllm, &["a", "alias"], &[]),
            engine(EngineKind::Vllm, &["a", "alias"], &["sql"]),
            engine(EngineKind::Sglang, &["b:7b"], &["chat"]),
        ];
        for (name, expected) in [
            ("a", "01 a -"),
            ("alias", "01 a -"),
            ("sql", "1 a sql"),
            ("b:7b", "2 b:7b -"),
            ("b:7b:chat", "2 b:7b chat"),
            ("c", "unknown"),
        ] {
            assert_eq!(select(&engines, Some(name)), expected, "{name}");
        }
        assert_eq!(select(&engines, None), "012 - -");
        assert_eq!(select(&engines[..2], Some("new")), "01 a new");
        assert_eq!(select(&engines[2..], Some("default")), "0 b:7b -");
    }

    #[test]
    fn unlisted_name_selects_no_engine_that_would_answer_it_with_another_model() {
        let vllm = engine(EngineKind::Vllm, &["m"], &[]);
        let sglang = engine(EngineKind::Sglang, &["m"], &[]);
        let other = engine(EngineKind::Other, &["m"], &[]);
        let second_model = engine(EngineKind::Sglang, &["n"], &[]);
        let mut assumed_vllm = vllm.clone();
        assumed_vllm.served.as_mut().unwrap().software = None;
        let mut unread_sglang = sglang.clone();
        unread_sglang.served = None;
        let mut without_list = other.clone();
        without_list.served = None;
        // The engines for `big`, for `default`, and for `big` if a model answers to any name.
        let cases: [(&[&EngineModel], [&str; 3]); 9] = [
            (&[&vllm], ["0", "0", "0"]),
            (&[&sglang], ["unknown", "0", "0"]),
            (&[&other], ["unknown", "unknown", "0"]),
            (&[&assumed_vllm], ["unknown", "unknown", "0"]),
            (&[&unread_sglang], ["unknown", "0", "0"]),
            (&[&without_list], ["0", "0", "0"]),
            (&[&sglang, &vllm, &other], ["1", "0", "012"]),
            (&[&vllm, &second_model], ["unknown"; 3]),
            (&[&unread_sglang, &second_model], ["unknown"; 3]),
        ];
        for (fleet, expected) in cases {
            let fleet: Vec<EngineModel> = fleet.iter().copied().cloned().collect();
            let selected = [
                select(&fleet, Some("big")),
                select(&fleet, Some("default")),
                select_with(&fleet, Some("big"), UnlistedNames::AllEngines),
            ];
            let positions = selected
                .each_ref()
                .map(|text| text.split(' ').next().unwrap());
            assert_eq!(positions, expected, "{fleet:?}");
        }
    }

    #[test]
    fn extra_name_of_an_engine_leaves_the_model_known() {
        let vllm = |names: &[&str], adapters: &[&str]| engine(EngineKind::Vllm, names, adapters);
        let engines = [
            vllm(&["canary", "m", "prod"], &["sql"]),
            vllm(&["m", "prod"], &["sql"]),
            vllm(&["m", "prod", "extra"], &["sql"]),
        ];
        for (name, expected) in [
            (Some("m"), "012 m -"),
            (Some("prod"), "012 m -"),
            (Some("extra"), "2 m -"),
            (Some("canary"), "0 canary -"),
            (Some("sql"), "012 m sql"),
            (Some("new"), "012 m new"),
            (None, "012 m -"),
        ] {
            assert_eq!(select(&engines, name), expected, "{name:?}");
        }
        assert_eq!(select(&engines[..2], Some("m")), "01 m -");
    }

    #[test]
    fn adapter_after_a_base_selects_only_the_sglang_of_that_base() {
        let sglang = |name| engine(EngineKind::Sglang, &[name], &["sql"]);
        let engines = [sglang("llama"), sglang("qwen")];
        let select = |name| {
            let all = engines.iter().collect();
            let selected = select_model(all, Some(name), UnlistedNames::default(), |model| *model);
            selected.map(|selected| (selected.engines.len(), selected.model, selected.adapter))
        };
        let expected = (1, Some("qwen".into()), Some("sql".into()));
        assert_eq!(select("qwen:sql"), Ok(expected));
        assert!(select("mistral:sql").is_err());
    }

    #[test]
    fn engines_with_unknown_names_get_the_base_model_and_no_listed_adapter() {
        let silent = EngineModel {
            indexed: Some("a".into()),
            ..EngineModel::default()
        };
        let engines = [
            silent,
            EngineModel::default(),
            engine(EngineKind::Vllm, &["a", "alias"], &["sql"]),
        ];
        assert_eq!(select(&engines, Some("alias")), "012 a -");
        assert_eq!(select(&engines, Some("sql")), "2 a sql");
        assert_eq!(select(&engines[1..2], Some("any")), "0 - -");
    }
}
