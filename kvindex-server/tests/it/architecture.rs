//! The code maps name files that exist, and the modules of each crate depend on each other in one
//! direction.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the `src` folders of the product's crates.
fn product_sources() -> Vec<PathBuf> {
    let folders_in = |folder: PathBuf| {
        std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let is_product = |folder: &PathBuf| {
        folder
            .file_name()
            .unwrap()
            .to_str()
            .unwrap()
            .starts_with("kvindex-")
    };
    let nested = [
        "kvindex-cli/demo",
        "router/gateway",
        "router/resilience",
        "router/scheduler",
    ];
    let crates = folders_in(root())
        .filter(is_product)
        .chain(folders_in(root().join("crates")))
        .chain(nested.map(|folder| root().join(folder)));
    let sources: Vec<_> = crates.map(|folder| folder.join("src")).collect();
    assert!(sources.len() >= 14, "{sources:?}");
    sources
}

/// Returns the files in the first column of every table below a heading that names a folder.
fn named_files(page: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folder = None;
    for line in page.lines() {
        if line.starts_with('#') {
            folder = line
                .split('`')
                .nth(1)
                .filter(|name| name.ends_with('/'))
                .map(PathBuf::from);
        }
        let (Some(folder), Some(cell)) = (&folder, line.strip_prefix("| `")) else {
            continue;
        };
        let cell = cell.split(" | ").next().unwrap_or_default();
        // "`ingest/service.rs`, `opening.rs`": the second file is in the folder of the first.
        let mut within = PathBuf::new();
        for name in cell
            .split('`')
            .step_by(2)
            .filter(|name| !name.is_empty() && !name.contains('*'))
        {
            let path = if name.contains('/') {
                PathBuf::from(name)
            } else {
                within.join(name)
            };
            within = path.parent().map(Path::to_path_buf).unwrap_or_default();
            files.push(folder.join(path));
        }
    }
    files
}

#[test]
fn every_file_in_the_code_maps_exists() {
    let root = root();
    let pages = [
        "ARCHITECTURE.md",
        "router/gateway/README.md",
        "router/scheduler/README.md",
    ];
    let files = pages
        .map(|page| named_files(&std::fs::read_to_string(root.join(page)).unwrap()))
        .concat();
    let missing: Vec<_> = files
        .iter()
        .filter(|file| !root.join(file).exists())
        .collect();
    assert!(
        files.len() > 30 && missing.is_empty(),
        "{} files, missing: {missing:?}",
        files.len()
    );
}

/// Top-level modules, each with those that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Adds the imports of every source file in `folder`, which is `depth` levels below the module with
/// the path `parent`. Ignores tests, and the parent's own file.
fn read_imports(
    folder: &Path,
    parent: &str,
    depth: usize,
    module: Option<&str>,
    imports: &mut Imports,
) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let module = module.unwrap_or(name);
        if path.is_dir() {
            read_imports(&path, parent, depth + 1, Some(module), imports);
        } else if path.extension().is_some_and(|end| end == "rs")
            && !name.ends_with("_test")
            && !["lib", "main", "mod", "tests"].contains(&module)
        {
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("\nmod tests {").next().unwrap().lines();
            let code: Vec<_> = code
                .filter(|line| !line.trim_start().starts_with("//"))
                .collect();
            let levels = if name == "mod" { depth } else { depth + 1 };
            let code = code.join("\n").replace(&"super::".repeat(levels), parent);
            let names = code.split(parent).skip(1).flat_map(first_names);
            let others = names.filter(|name| *name != module).map(str::to_owned);
            imports.entry(module.to_owned()).or_default().extend(others);
        }
    }
}

/// Returns the first name of a path, or of each path in a list in braces.
fn first_names(code: &str) -> Vec<&str> {
    let paths = match code.strip_prefix('{') {
        Some(list) => list.split('}').next().unwrap().split(',').collect(),
        None => vec![code],
    };
    let names = paths.into_iter().filter_map(|path| {
        path.trim()
            .split(|c: char| c != '_' && !c.is_alphanumeric())
            .next()
    });
    names.filter(|name| !name.is_empty()).collect()
}

/// Returns modules of which each imports the next and the last imports the first, if there are any.
fn cycle(mut imports: Imports) -> Option<Vec<String>> {
    while let Some(leaf) = imports
        .iter()
        .find(|(_, others)| others.is_empty())
        .map(|(name, _)| name.clone())
    {
        imports.remove(&leaf);
        for others in imports.values_mut() {
            others.remove(&leaf);
        }
    }
    let mut path = vec![imports.keys().next()?.clone()];
    loop {
        let next = imports[path.last()?].first()?.clone();
        if let Some(start) = path.iter().position(|name| *name == next) {
            return Some(path.split_off(start));
        }
        path.push(next);
    }
}

/// Returns the module of each item that the file `root` exports.
fn exporting_modules(root: &Path) -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(root).unwrap_or_default();
    let text = text.replace("pub(crate) use", "pub use");
    let mut modules = BTreeMap::new();
    for export in text.split("\npub use ").skip(1) {
        let path = export.split(';').next().unwrap();
        let mut names = path.split(|c: char| c != '_' && !c.is_alphanumeric());
        let module = names.next().unwrap();
        modules.extend(names.map(|item| (item.to_owned(), module.to_owned())));
    }
    modules
}

/// Returns the imports among a crate's top-level modules, also those by way of the crate's root.
fn imports_of_crate(source: &Path) -> Imports {
    imports_below(&source.join("lib.rs"), "crate::")
}

/// Returns the imports among the children of the module in the file `root`, whose path is `parent`.
fn imports_below(root: &Path, parent: &str) -> Imports {
    let mut named = Imports::new();
    read_imports(root.parent().unwrap(), parent, 0, None, &mut named);
    let exporters = exporting_modules(root);
    let module_of = |name: &String| {
        let module = if named.contains_key(name) {
            name
        } else {
            exporters.get(name)?
        };
        named.contains_key(module).then(|| module.clone())
    };
    let mut imports = Imports::new();
    for (module, names) in &named {
        let others = names
            .iter()
            .filter_map(module_of)
            .filter(|other| other != module);
        imports.insert(module.clone(), others.collect());
    }
    imports
}

#[test]
fn modules_of_no_crate_import_each_other() {
    for source in product_sources() {
        assert_eq!(
            cycle(imports_of_crate(&source)),
            None,
            "in {source:?}, each module imports the next, and the last imports the first"
        );
    }
}

#[test]
fn cluster_and_replication_have_layers() {
    for (source, module, top_down) in [
        (
            "kvindex-server/src",
            "cluster",
            "dispatch integrity membership changes streams leadership freezes readiness peers state",
        ),
        (
            "kvindex-core/src",
            "replication",
            "replicated_index replica shard snapshot protocol freshness log_store machine",
        ),
    ] {
        let file = root().join(source).join(module).join("mod.rs");
        let mut imports = imports_below(&file, &format!("crate::{module}::"));
        let layers: Vec<_> = top_down.split(' ').collect();
        assert!(imports[layers[0]].contains(layers[1]), "{imports:?}");
        // Once each layer imports the next, any import from a higher one closes a cycle.
        for pair in layers.windows(2) {
            imports.get_mut(pair[0]).unwrap().insert(pair[1].into());
        }
        assert_eq!(
            cycle(imports),
            None,
            "one of these imports from a higher layer"
        );
    }
}

#[test]
fn gateway_has_layers() {
    let imports = imports_of_crate(&root().join("router/gateway/src"));
    // With these imports, any arrow in the other direction is a cycle.
    for (upper, lower) in [
        ("router", "pipeline"),
        ("picker", "pipeline"),
        ("pipeline", "fleet"),
        ("fleet", "records"),
    ] {
        assert!(
            imports[upper].contains(lower),
            "{upper} imports {:?}",
            imports[upper]
        );
        let mut reversed = imports.clone();
        reversed.get_mut(lower).unwrap().insert(upper.into());
        assert!(cycle(reversed).is_some());
    }
}

#[test]
fn modules_of_the_core_import_in_one_direction() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../kvindex-core/src");
    for folder in ["", "tree/", "index/", "query/", "sharded/"] {
        let parent = format!("crate::{}", folder.replace('/', "::"));
        let mut imports = Imports::new();
        read_imports(&source.join(folder), &parent, 0, None, &mut imports);
        let modules: BTreeSet<_> = imports.keys().cloned().collect();
        imports
            .values_mut()
            .for_each(|others| others.retain(|name| modules.contains(name)));
        assert!(
            imports.values().flatten().count() > 0,
            "{parent} has no imports"
        );
        if let Some(tree_imports) = imports.get("tree") {
            let leaves = [
                "containers",
                "hash",
                "heap",
                "invariant",
                "limits",
                "visits",
            ];
            assert!(
                tree_imports
                    .iter()
                    .all(|name| leaves.contains(&name.as_str())),
                "the tree imports {tree_imports:?}"
            );
        }
        assert_eq!(
            cycle(imports),
            None,
            "in {parent}, each module imports the next, and the last the first"
        );
    }
}

/// Adds the source files in `folder` whose code contains `needle`. Ignores tests.
fn find_files(folder: &Path, needle: &str, files: &mut BTreeSet<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() {
            find_files(&path, needle, files);
        } else if name.ends_with(".rs") && !name.contains("test") {
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("\nmod tests {").next().unwrap();
            if code.contains(needle) {
                files.insert(path);
            }
        }
    }
}

/// `deny.toml` keeps the router's crates out of the index, except for the server's scheduler.
#[test]
fn only_the_schedule_call_imports_the_router() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = BTreeSet::new();
    find_files(&source, "kvindex_scheduler", &mut files);
    assert!(!files.is_empty());
    let schedule_call = ["schedule", "api/schedule.rs", "api/convert/schedule.rs"];
    for allowed in schedule_call {
        files.retain(|file| !file.starts_with(source.join(allowed)));
    }
    assert!(
        files.is_empty(),
        "{files:?} import the scheduler; move what they need to `kvindex_core::internal`"
    );
}

/// Asserts that each file below `saved` has a file with property tests below `sources`.
fn assert_regressions_have_tests(saved: &Path, sources: &Path) {
    for entry in std::fs::read_dir(saved).into_iter().flatten() {
        let path = entry.unwrap().path();
        let source = sources.join(path.file_name().unwrap());
        if path.is_dir() {
            assert_regressions_have_tests(&path, &source);
            continue;
        }
        let code = std::fs::read_to_string(source.with_extension("rs")).unwrap_or_default();
        assert!(code.contains("proptest!"), "move {path:?} with its test");
    }
}

/// proptest finds saved failures by the path of the test's file, and ignores all others silently.
#[test]
fn saved_proptest_regressions_belong_to_a_test() {
    for source in product_sources() {
        assert_regressions_have_tests(&source.with_file_name("proptest-regressions"), &source);
        let tests = source.with_file_name("tests");
        assert_regressions_have_tests(&tests.join("proptest-regressions"), &tests.join("it"));
    }
}
