//! ARCHITECTURE.md names files that exist, and the modules of this crate and of the core depend on each other in one
//! direction.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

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
fn every_file_in_architecture_md_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let files = named_files(&std::fs::read_to_string(root.join("ARCHITECTURE.md")).unwrap());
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

/// Adds the structs, enums and traits at the top level of all source files in `folder`. Ignores tests.
fn read_types(folder: &Path, types: &mut BTreeMap<String, Vec<PathBuf>>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let file = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() {
            read_types(&path, types);
        } else if file.ends_with(".rs") && !file.ends_with("_test.rs") && file != "tests.rs" {
            for line in std::fs::read_to_string(&path).unwrap().lines() {
                let mut words = line.split(' ').skip_while(|word| word.starts_with("pub"));
                if let (Some("struct" | "enum" | "trait"), Some(rest)) =
                    (words.next(), words.next())
                {
                    let name = rest
                        .chars()
                        .take_while(char::is_ascii_alphanumeric)
                        .collect();
                    types.entry(name).or_default().push(path.clone());
                }
            }
        }
    }
}

#[test]
fn no_crate_has_two_types_with_one_name() {
    for folder in [
        "kvindex-core",
        "kvindex-server",
        "kvindex-client",
        "kvindex-cli",
        "kvindex-gateway",
        "kvindex-ingest",
        "kvindex-demo",
        "kvindex-scheduler",
        "crates/engines",
        "crates/kubernetes",
        "crates/net",
        "crates/resilience",
    ] {
        let mut types = BTreeMap::new();
        read_types(
            &Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("..")
                .join(folder)
                .join("src"),
            &mut types,
        );
        assert!(types.len() > 10, "{folder}: {types:?}");
        types.retain(|_, files| files.len() > 1);
        assert!(types.is_empty(), "{types:#?}");
    }
}

/// Top-level modules, each with those that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Adds the imports of every source file in `folder`, which is `depth` levels below the module with the path `parent`.
/// Ignores tests, and the parent's own file.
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
            && !["lib", "mod"].contains(&module)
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

#[test]
fn modules_do_not_import_each_other() {
    let mut imports = Imports::new();
    read_imports(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src"),
        "crate::",
        0,
        None,
        &mut imports,
    );
    // An item that lib.rs exports hides the module that it comes from.
    let unknown: Vec<_> = imports
        .values()
        .flatten()
        .filter(|name| !imports.contains_key(*name))
        .collect();
    assert!(
        unknown.is_empty(),
        "import these from their modules, not from the crate's root: {unknown:?}"
    );
    assert_eq!(
        cycle(imports.clone()),
        None,
        "each module imports the next, and the last imports the first"
    );
    imports.get_mut("node").unwrap().insert("api".into());
    assert!(cycle(imports).is_some(), "api imports node");
}

#[test]
fn modules_of_the_command_line_do_not_import_each_other() {
    let mut imports = Imports::new();
    read_imports(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("../kvindex-cli/src"),
        "crate::",
        0,
        None,
        &mut imports,
    );
    assert!(imports["command"].contains("serve"), "{imports:?}");
    assert_eq!(
        cycle(imports),
        None,
        "each module imports the next, and the last imports the first"
    );
}

#[test]
fn modules_of_the_core_import_in_one_direction() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../kvindex-core/src");
    for folder in ["", "tree/", "index/", "query/", "sharded/"] {
        let parent = format!("crate::{}", folder.replace('/', "::"));
        let mut imports = Imports::new();
        read_imports(&source.join(folder), &parent, 0, None, &mut imports);
        let modules = BTreeSet::from_iter(imports.keys().cloned());
        imports
            .values_mut()
            .for_each(|others| others.retain(|name| modules.contains(name)));
        assert!(
            imports.values().flatten().count() > 0,
            "{parent} has no imports"
        );
        if let Some(of_tree) = imports.get("tree") {
            let known = ["containers", "hash", "heap", "limits", "visits"];
            assert!(
                of_tree.iter().all(|name| known.contains(&name.as_str())),
                "the tree imports {of_tree:?}"
            );
        }
        assert_eq!(
            cycle(imports),
            None,
            "in {parent}, each module imports the next, and the last the first"
        );
    }
}

/// Adds the source files in `folder` that start a task whose end is not observed. Ignores tests.
fn read_spawners(folder: &Path, files: &mut BTreeSet<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() {
            read_spawners(&path, files);
        } else if name.ends_with(".rs") && !name.contains("test") {
            let text = std::fs::read_to_string(&path).unwrap();
            if text
                .split("\nmod tests {")
                .next()
                .unwrap()
                .contains("tokio::spawn(")
            {
                files.insert(path);
            }
        }
    }
}

#[test]
fn background_tasks_are_supervised() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = BTreeSet::new();
    read_spawners(&source, &mut files);
    // These tasks serve one call or one connection, whose other end notices a failure.
    let allowed = [
        "api/body_limits.rs",
        "api/calls.rs",
        "api/stream.rs",
        "cluster/service.rs",
    ];
    assert_eq!(
        files,
        allowed.map(|file| source.join(file)).into(),
        "start background tasks with `Tasks::spawn`"
    );
}
