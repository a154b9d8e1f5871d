//! The direction of imports between the top-level modules of one crate.

use crate::source::{production_code, read};

#[test]
fn operator_imports_run_one_way() {
    let layers = [
        "settings",
        "k8s",
        "cni_daemon_set",
        "self_test",
        "leader_election",
        "metrics",
        "servers",
        "backup_job",
        "supervisor",
        "controllers",
        "webhook",
        "migrate",
    ];
    let rules: Vec<_> = layers.iter().enumerate().map(|(index, layer)| (*layer, &layers[..index])).collect();
    assert_imports("operator", &rules);
}

#[test]
fn proxy_core_imports_neither_direction() {
    const CORE: &[&str] = &["settings", "plans", "head", "request_field", "io", "telemetry", "http", "jwt"];
    let standalone = [CORE, &["inbound", "outbound", "guards"]].concat();
    let mut rules: Vec<_> = CORE.iter().enumerate().map(|(index, layer)| (*layer, &CORE[..index])).collect();
    rules.extend([
        ("inbound", CORE),
        ("outbound", CORE),
        ("standalone", &standalone),
        ("guards", &standalone),
        ("edge", &standalone),
    ]);
    assert_imports("crates/proxy", &rules);
}

/// Asserts that each top-level module of the crate in `directory` imports only the modules that its rule lists.
fn assert_imports(directory: &str, rules: &[(&str, &[&str])]) {
    let (source, lib) = (format!("{directory}/src/"), read(&format!("{directory}/src/lib.rs")));
    let (mut violations, mut modules) = (Vec::new(), Vec::new());
    for (path, code) in production_code(&source) {
        let file = path.trim_start_matches(&source).trim_end_matches(".rs").trim_end_matches("/mod");
        let module = file.split('/').next().unwrap_or_default().to_owned();
        if matches!(module.as_str(), "lib" | "compat") {
            continue;
        }
        let Some((_, allowed)) = rules.iter().find(|(name, _)| *name == module) else {
            panic!("{path}: add the module {module} to the import rule of {directory}");
        };
        for name in root_names(&code, file.split('/').count()) {
            let imported = reexported_from(&lib, name).unwrap_or(name);
            // A type that lib.rs defines belongs to no layer.
            if imported != module && !imported.starts_with(char::is_uppercase) && !allowed.contains(&imported) {
                violations.push(format!("{path} imports {imported}"));
            }
        }
        modules.push(module);
    }
    for (name, _) in rules {
        assert!(modules.iter().any(|module| module == name), "{source}{name} does not exist: update the rule");
    }
    violations.dedup();
    assert!(violations.is_empty(), "imports against the direction in ARCHITECTURE.md:\n{}", violations.join("\n"));
}

/// The names at the crate root that `code` refers to, from a module `depth` levels below the root.
fn root_names(code: &str, depth: usize) -> Vec<&str> {
    let mut names = Vec::new();
    for prefix in ["crate::".to_owned(), "super::".repeat(depth)] {
        for (offset, _) in code.match_indices(&prefix) {
            let rest = &code[offset + prefix.len()..];
            names.extend(rest.strip_prefix('{').map_or_else(|| vec![first_name(rest)], tree_names));
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

/// The first segment of each entry of a `use` tree. `tree` starts after the opening brace.
fn tree_names(tree: &str) -> Vec<&str> {
    let (mut names, mut nesting) = (vec![first_name(tree)], 0);
    for (offset, character) in tree.char_indices() {
        match character {
            '{' => nesting += 1,
            '}' if nesting == 0 => break,
            '}' => nesting -= 1,
            ',' if nesting == 0 => names.push(first_name(&tree[offset + 1..])),
            _ => {}
        }
    }
    names
}

fn first_name(path: &str) -> &str {
    path.trim_start().split(|it| !is_identifier(it)).next().unwrap_or_default()
}

fn is_identifier(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// The module from which `lib` re-exports `name`.
fn reexported_from<'a>(lib: &'a str, name: &str) -> Option<&'a str> {
    let paths = ["\npub use ", "\npub(crate) use "].into_iter().flat_map(|keyword| lib.split(keyword).skip(1));
    let mut paths = paths.filter_map(|rest| rest.trim_start_matches("crate::").split(';').next());
    let is_exported = |path: &&str| {
        let leaves =
            path.split(',').filter_map(|entry| entry.rsplit(|it| !is_identifier(it)).find(|it| !it.is_empty()));
        leaves.into_iter().any(|leaf| leaf == name)
    };
    paths.find(is_exported).map(first_name)
}

#[test]
fn imports_are_found_in_paths_trees_and_through_super() {
    assert_eq!(root_names("use crate::a::X; crate::b::f();", 1), ["a", "b"]);
    assert_eq!(root_names("use crate::{\n    a::{X, Y},\n    b,\n};\nf(c, d);", 1), ["a", "b"]);
    assert_eq!(root_names("use super::a; use super::super::b::X;", 2), ["b"]);
}

#[test]
fn reexport_counts_as_its_module() {
    let lib = "mod a;\npub use a::{X, inner::Y};\npub(crate) use crate::b::Z;\n";
    let modules = ["X", "Y", "Z", "inner"].map(|name| reexported_from(lib, name));
    assert_eq!(modules, [Some("a"), Some("a"), Some("b"), None]);
}
