//! Repository conventions: module docs, line lengths, import directions between crates and
//! modules, and links in the documentation.
#![expect(clippy::disallowed_methods, reason = "reads the source tree, not the database's files")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The rustfmt line width. Unbreakable text, such as a URL or an error message, may reach the hard
/// maximum.
const LINE_CHARS_MAX: usize = 100;
const LINE_CHARS_HARD_MAX: usize = 160;

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn collect_paths(dir: &Path, extension: &str, paths: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            if name != "target" && !name.starts_with('.') && name != "helenus-data" {
                collect_paths(&path, extension, paths);
            }
        } else if path.extension().is_some_and(|e| e == extension) {
            paths.push(path);
        }
    }
}

fn read_files(extension: &str) -> Vec<(String, String)> {
    let mut paths = Vec::new();
    collect_paths(&root(), extension, &mut paths);
    paths
        .into_iter()
        .map(|path| {
            let name = path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
            (name, std::fs::read_to_string(&path).unwrap())
        })
        .collect()
}

fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn files_have_module_docs_and_short_lines() {
    let mut problems = Vec::new();
    for (name, text) in read_files("rs") {
        if !text.starts_with("//!") {
            problems.push(format!("{name}: missing `//!` module documentation"));
        }
        for (index, line) in text.lines().enumerate() {
            let chars = line.chars().count();
            let is_text = line.contains('"') || line.trim_start().starts_with("//");
            if chars > LINE_CHARS_HARD_MAX || (chars > LINE_CHARS_MAX && !is_text) {
                problems.push(format!("{name}:{}: line is {chars} characters long", index + 1));
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn no_leftover_markers_or_unused_matches() {
    // Concatenated so that this file does not match itself.
    let markers =
        [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("XX", "X"), concat!("HA", "CK:")];
    let mut problems = Vec::new();
    for (name, text) in read_files("rs") {
        let has_marker = markers.iter().any(|word| text.contains(word));
        let mut is_statement = true;
        for (index, line) in text.lines().enumerate() {
            if has_marker && markers.iter().any(|word| line.contains(word)) {
                problems.push(format!("{name}:{}: {}", index + 1, line.trim()));
            }
            let trimmed = line.trim_start();
            if is_statement && trimmed.starts_with("matches!(") && trimmed.ends_with(");") {
                problems.push(format!("{name}:{}: unused `matches!` result", index + 1));
            }
            is_statement = ends_statement(line);
        }
    }
    assert_no_problems(&problems);
}

/// Returns whether `line` ends a statement or block, so that the next line starts a statement.
fn ends_statement(line: &str) -> bool {
    line.trim_end().ends_with([';', '{', '}'])
}

/// The folders of the workspace's libraries, lowest first. A crate may depend on those in its own
/// folder and in lower ones.
const LAYERS: &[&[&str]] = &[
    &["crates/base/platform"],
    &["cql-lite", "storage", "gossip"],
    &["crates/base"],
    &["crates/network"],
    &["crates/metadata", "tools/client"],
    &["crates/requests"],
    &["crates/maintenance"],
    &["crates/server"],
    &["driver", "tools"],
];

/// A package of the workspace, and the names of its normal dependencies.
struct Package {
    dir: String,
    dependencies: Vec<String>,
}

fn read_packages() -> BTreeMap<String, Package> {
    let mut packages = BTreeMap::new();
    for (name, text) in read_files("toml") {
        let Some(dir) = name.strip_suffix("Cargo.toml") else { continue };
        let Some(package) = text.split("[package]\nname = \"").nth(1) else { continue };
        let table = text.split("\n[dependencies]").nth(1).unwrap_or_default();
        let lines = table.split("\n[").next().unwrap().lines();
        let dependencies = lines.map(|line| line.split(['.', ' ']).next().unwrap().to_owned());
        packages.insert(
            package.split('"').next().unwrap().to_owned(),
            Package { dir: dir.to_owned(), dependencies: dependencies.collect() },
        );
    }
    packages
}

#[test]
fn crates_depend_on_lower_layers_only() {
    let packages = read_packages();
    let layer_of = |package: &Package| {
        let contains = |folder: &&str| Path::new(&package.dir).starts_with(folder);
        LAYERS.iter().position(|folders| folders.iter().any(contains))
    };
    let mut problems = Vec::new();
    for package in packages.values() {
        let dir = &package.dir;
        let Some(layer) = layer_of(package) else {
            if dir.starts_with("crates/") {
                problems.push(format!("{dir}: missing from LAYERS"));
            }
            continue;
        };
        for dependency in &package.dependencies {
            if packages.get(dependency).and_then(layer_of).is_some_and(|other| other > layer) {
                problems.push(format!("{dir}: depends on {dependency}, which is above it"));
            }
            if dependency == "tokio" && layer > 0 {
                problems.push(format!("{dir}: depends on tokio; use helenus-platform"));
            }
        }
    }
    assert_no_problems(&problems);
}

/// Starting rustdoc or compiling a test program takes seconds even if there is no test, so crates
/// turn off the kinds of test that they lack. A test that is added later must not go unnoticed.
#[test]
fn disabled_test_targets_have_no_tests() {
    let sources = read_files("rs");
    let mut problems = Vec::new();
    for (name, manifest) in read_files("toml") {
        let Some(dir) = name.strip_suffix("/Cargo.toml") else { continue };
        let Some(library) = manifest.split("\n[lib]").nth(1) else { continue };
        let library = library.split("\n[").next().unwrap();
        let source_dir = format!("{dir}/src/");
        for (name, text) in sources.iter().filter(|(name, _)| name.starts_with(&source_dir)) {
            if library.contains("\ntest = false") && text.contains("#[test]") {
                problems.push(format!("{name}: has a test, but its crate says `test = false`"));
            }
            if library.contains("\ndoctest = false") && has_doc_test(text) {
                problems.push(format!("{name}: has an example, but `doctest = false`"));
            }
        }
    }
    assert_no_problems(&problems);
}

fn has_doc_test(text: &str) -> bool {
    let comments = text.lines().map(str::trim_start).filter(|line| line.starts_with("//"));
    let fences = comments.filter_map(|line| line.get(3..)?.trim_start().strip_prefix("```"));
    let is_rust =
        |language| ["", "rust", "no_run", "compile_fail", "should_panic"].contains(&language);
    fences.step_by(2).any(is_rust)
}

/// The most files of a crate that may import each other in a circle.
const CYCLE_FILES_MAX: usize = 5;

/// The names that lead from the root of a crate to a module or an item.
type ModulePath<'a> = Vec<&'a str>;
type Imports<'a> = BTreeMap<ModulePath<'a>, BTreeSet<ModulePath<'a>>>;

/// Appends the paths that `text` continues `path` with, and returns the text behind them.
fn parse_paths<'a>(
    mut text: &'a str,
    mut path: ModulePath<'a>,
    paths: &mut Vec<ModulePath<'a>>,
) -> &'a str {
    loop {
        text = text.trim_start();
        if text.starts_with('{') {
            while !text.starts_with('}') {
                text = parse_paths(&text[1..], path.clone(), paths);
                text = &text[text.find([',', '}']).unwrap()..];
            }
            return &text[1..];
        }
        let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
        match &text[..end] {
            "" => return text,
            "crate" => path.clear(),
            "super" => path.truncate(path.len().saturating_sub(1)),
            name => path.push(name),
        }
        let Some(rest) = text[end..].strip_prefix("::") else {
            paths.push(path);
            return &text[end..];
        };
        text = rest;
    }
}

/// Returns the paths that `module` spells with `crate::` or `super::`, outside comments and unit
/// tests.
fn imported_paths<'a>(module: &ModulePath<'a>, text: &'a str) -> Vec<ModulePath<'a>> {
    let mut text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut paths = Vec::new();
    while let Some(character) = text.chars().next() {
        if text.starts_with("//") {
            text = text.split_once('\n').map_or("", |(_, rest)| rest);
        } else if text.starts_with("crate::") || text.starts_with("super::") {
            text = parse_paths(text, module.clone(), &mut paths);
        } else {
            text = &text[character.len_utf8()..];
        }
    }
    paths
}

/// Returns the files that each file imports, by the `src` directory of their crate.
///
/// An import counts for the last module on its path, also if that only re-exports the item. A
/// module and its descendants are parts of one whole, so the imports between them do not count.
fn imports_by_crate(sources: &[(String, String)]) -> BTreeMap<&str, Imports<'_>> {
    let mut crates: BTreeMap<&str, BTreeMap<ModulePath<'_>, &str>> = BTreeMap::new();
    for (name, text) in sources {
        let Some(start) = name.find("src/").map(|index| index + "src/".len()) else { continue };
        let mut module: ModulePath<'_> = name[start..].trim_end_matches(".rs").split('/').collect();
        module.retain(|name| !["lib", "main", "mod"].contains(name));
        if !name.starts_with("tests/") && !module.contains(&"tests") {
            crates.entry(&name[..start]).or_default().insert(module, text);
        }
    }
    let mut imports: BTreeMap<&str, Imports<'_>> = BTreeMap::new();
    for (dir, files) in &crates {
        for (module, text) in files {
            let imported = imports.entry(dir).or_default().entry(module.clone()).or_default();
            for mut path in imported_paths(module, text) {
                while !path.is_empty() && !files.contains_key(&path) {
                    path.pop();
                }
                if !path.starts_with(module) && !module.starts_with(&path) {
                    imported.insert(path);
                }
            }
        }
    }
    imports
}

/// Returns the groups of modules in which each imports all others, directly or indirectly.
fn cycles(imports: &Imports<'_>) -> BTreeSet<Vec<String>> {
    let mut reachable = BTreeMap::new();
    for (module, imported) in imports {
        let mut found = BTreeSet::new();
        let mut pending: Vec<_> = imported.iter().collect();
        while let Some(next) = pending.pop() {
            if found.insert(next) {
                pending.extend(&imports[next]);
            }
        }
        reachable.insert(module, found);
    }
    let mut cycles = BTreeSet::new();
    for (module, found) in reachable.iter().filter(|(module, found)| found.contains(**module)) {
        let members = found.iter().filter(|other| reachable[**other].contains(*module));
        cycles.insert(members.map(|member| member.join("::")).collect());
    }
    cycles
}

#[test]
fn import_cycles_are_small() {
    let sources = read_files("rs");
    let mut problems = Vec::new();
    for (dir, imports) in imports_by_crate(&sources) {
        for cycle in cycles(&imports).iter().filter(|cycle| cycle.len() > CYCLE_FILES_MAX) {
            problems.push(format!(
                "{dir}: {cycle:?} import each other; move what they share to a module of its own"
            ));
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    let sources = read_files("rs");
    let crates = imports_by_crate(&sources);
    for dir in ["crates/server/admin/src/", "crates/maintenance/backup/src/"] {
        let mut imports = Imports::new();
        for (module, imported) in crates[dir].iter().filter(|(module, _)| !module.is_empty()) {
            let others = imported.iter().filter(|other| other[0] != module[0]);
            imports.entry(vec![module[0]]).or_default().extend(others.map(|other| vec![other[0]]));
        }
        assert_eq!(cycles(&imports), BTreeSet::new(), "import cycle in {dir}");
    }
}

#[test]
fn only_the_replica_accesses_the_engines_data() {
    let engine_calls =
        [".write_as_of(", ".write_deferred(", ".read_replica(", ".read_blocking(", ".look_up("];
    let generic_calls = ["engine.write(", "engine().write(", "engine.read(", "engine().read("];
    let mut problems = Vec::new();
    for (name, text) in read_files("rs") {
        if name.starts_with("crates/") && !name.contains("/replica/") && !name.contains("/tests") {
            let violations =
                engine_calls.iter().chain(&generic_calls).filter(|call| text.contains(**call));
            problems
                .extend(violations.map(|call| format!("{name}: `{call}` bypasses LocalReplica")));
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn links_in_the_documentation_resolve() {
    let mut problems = Vec::new();
    for (name, text) in read_files("md") {
        let dir = root().join(&name).parent().unwrap().to_path_buf();
        for piece in text.split("](").skip(1) {
            let Some(target) = piece.split(')').next() else { continue };
            let file = target.split('#').next().unwrap();
            if file.is_empty() || file.contains("://") || file.contains(' ') {
                continue;
            }
            if !dir.join(file).exists() {
                problems.push(format!("{name}: broken link to {target}"));
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn guarantees_name_existing_tests() {
    let sources = read_files("rs");
    let lines = sources.iter().flat_map(|(_, text)| text.lines());
    let mut functions = BTreeSet::new();
    for line in lines.filter(|line| line.ends_with('{')) {
        let Some((head, parameters)) = line.split_once('(') else { continue };
        // The second kind is a simulation; see `seeded_tests`.
        if parameters.starts_with(')') || parameters.starts_with("seeds: Range<u64>)") {
            functions.extend(head.split_once("fn ").map(|(_, name)| name));
        }
    }
    let guarantees = std::fs::read_to_string(root().join("docs/reference/guarantees.md")).unwrap();
    let mut problems = Vec::new();
    for row in guarantees.lines().filter(|line| line.ends_with("` |")) {
        let tests = row.split('|').nth(2).unwrap();
        for name in tests.split('`').skip(1).step_by(2) {
            if !functions.contains(name) {
                problems.push(format!("docs/reference/guarantees.md: there is no test `{name}`"));
            }
        }
    }
    assert_no_problems(&problems);
}

/// The driver's guide, comments and messages cannot link to a page, so they give its path.
#[test]
fn paths_of_pages_exist() {
    let mut files = read_files("rs");
    files.extend(read_files("md").into_iter().filter(|(name, _)| name.starts_with("driver/")));
    let is_in_path = |c: char| c.is_ascii_alphanumeric() || "/-_.".contains(c);
    let mut problems = Vec::new();
    for (name, text) in files {
        let is_guide = name.ends_with("guide.md");
        for word in text.split(|c| !is_in_path(c)).map(|word| word.trim_end_matches('.')) {
            let is_page = word.ends_with(".md") && (is_guide || word.starts_with("docs/"));
            if is_page && !root().join(word).exists() {
                problems.push(format!("{name}: {word} does not exist"));
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn direct_dependencies_are_documented() {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let reasons = std::fs::read_to_string(root().join("docs/decisions/dependencies.md")).unwrap();
    let table = manifest.split("[workspace.dependencies]").nth(1).unwrap();
    let table = table.split("\n[").next().unwrap();
    let mut problems = Vec::new();
    for line in table.lines().filter(|line| line.contains('=') && !line.contains("path =")) {
        let name = line.split('=').next().unwrap().trim();
        if !reasons.contains(&format!("| {name} |")) {
            problems.push(format!("{name}: missing from docs/decisions/dependencies.md"));
        }
    }
    assert_no_problems(&problems);
}
