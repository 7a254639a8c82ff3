//! Finds the engines that serve a request's `model`, which may be a second name or a LoRA adapter.

use kvindex_core::EngineKind;
use std::collections::BTreeSet;

/// The names that an engine lists in `/v1/models`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServedModels {
    /// Names of the base model.
    pub names: Vec<String>,
    /// Names of the loaded LoRA adapters.
    pub adapters: Vec<String>,
}

/// What is known about the model of one engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineModel {
    /// The model's name in the index; `None` if the index does not know the engine.
    pub indexed: Option<String>,
    /// The engine's software.
    pub kind: EngineKind,
    /// `None` until the engine has listed its names.
    pub served: Option<ServedModels>,
}

/// The engines for a request, and the names for a query about its prompt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelSelection<E> {
    /// The engines, in the order given.
    pub engines: Vec<E>,
    /// The model's name in the index; `None` if the engines have none, or several.
    pub model: Option<String>,
    /// The LoRA adapter, as the engines' events name it.
    pub adapter: Option<String>,
}

/// No engine serves a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no engine serves the model {0:?}")]
pub struct UnknownModel(pub String);

impl EngineModel {
    fn has_name(&self, name: &str) -> bool {
        let names = self.served.iter().flat_map(|served| &served.names);
        self.indexed.iter().chain(names).any(|known| known == name)
    }

    /// Returns the adapter in SGLang's form `base:adapter`.
    fn adapter_after_base<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.rsplit_once(':')
            .filter(|(base, _)| self.has_name(base))
            .map(|(_, adapter)| adapter)
    }

    fn has_adapter(&self, name: &str) -> bool {
        let mut adapters = self.served.iter().flat_map(|served| &served.adapters);
        adapters.any(|known| known == name || Some(&**known) == self.adapter_after_base(name))
    }

    /// Returns the adapter that the engine uses for a name; `None` for the base model.
    fn adapter_for(&self, name: &str) -> Option<String> {
        let adapter = match self.kind {
            _ if self.has_name(name) => None,
            // SGLang serves any other name with the base model.
            EngineKind::Sglang => self
                .adapter_after_base(name)
                .or(self.has_adapter(name).then_some(name)),
            // vLLM may load an adapter when a request first names it.
            EngineKind::Vllm => self.adapter_after_base(name).or(Some(name)),
        };
        adapter.map(str::to_owned)
    }
}

/// Returns the engines that serve `name`. O(engines × their names).
///
/// An adapter selects the engines that list it. A name of a model also selects that model's engines whose names are not
/// known. If no engine lists the name, and all have one model, all are selected: they know best what to answer.
///
/// # Errors
/// If the engines have several models, all have listed their names, and none has this one.
pub fn select_model<E>(
    mut engines: Vec<E>,
    name: Option<&str>,
    model_of: impl Fn(&E) -> &EngineModel,
) -> Result<ModelSelection<E>, UnknownModel> {
    let only_model = |engines: &[E]| {
        let models: BTreeSet<_> = engines
            .iter()
            .filter_map(|engine| model_of(engine).indexed.as_ref())
            .collect();
        (models.len() <= 1).then(|| models.first().map(|model| (*model).clone()))
    };
    let has_one_model = only_model(&engines).is_some();
    if let Some(name) = name {
        let named = engines
            .iter()
            .map(&model_of)
            .find(|model| model.has_name(name))
            .map(|model| model.indexed.clone());
        if let Some(indexed) = named {
            let may_have_it = |model: &EngineModel| {
                model.served.is_none()
                    && (model.indexed == indexed || model.indexed.is_none() && has_one_model)
            };
            engines
                .retain(|engine| model_of(engine).has_name(name) || may_have_it(model_of(engine)));
        } else if engines
            .iter()
            .any(|engine| model_of(engine).has_adapter(name))
        {
            engines.retain(|engine| model_of(engine).has_adapter(name));
        } else if !has_one_model {
            engines.retain(|engine| model_of(engine).served.is_none());
            if engines.is_empty() {
                return Err(UnknownModel(name.into()));
            }
        }
    }
    let is_base = |name: &&str| engines.iter().any(|engine| model_of(engine).has_name(name));
    let indexed = engines
        .iter()
        .map(&model_of)
        .find(|model| model.indexed.is_some());
    let adapter = name
        .filter(|name| !is_base(name))
        .and_then(|name| indexed?.adapter_for(name));
    Ok(ModelSelection {
        model: only_model(&engines).flatten(),
        adapter,
        engines,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine(kind: EngineKind, names: &[&str], adapters: &[&str]) -> EngineModel {
        let owned = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect();
        let served = Some(ServedModels {
            names: owned(names),
            adapters: owned(adapters),
        });
        EngineModel {
            indexed: Some(names[0].into()),
            kind,
            served,
        }
    }

    /// Returns positions, model and adapter as one text.
    fn select(engines: &[EngineModel], name: Option<&str>) -> String {
        match select_model(engines.iter().enumerate().collect(), name, |(_, model)| {
            model
        }) {
            Ok(ModelSelection {
                engines,
                model,
                adapter,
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
            Err(error) => error.to_string(),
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
            ("c", r#"no engine serves the model "c""#),
        ] {
            assert_eq!(select(&engines, Some(name)), expected, "{name}");
        }
        assert_eq!(select(&engines, None), "012 - -");
        assert_eq!(select(&engines[..2], Some("new")), "01 a new");
        assert_eq!(select(&engines[2..], Some("default")), "0 b:7b -");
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
