//! Checks that docs/reference/cql is complete. tests/distribution/site executes each `cql` block there.
#![expect(clippy::disallowed_methods, reason = "reads the source tree, not the database's files")]

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};

use cql_lite::ast::{IfClause, InsertSource, NativeType, Permissions, Relation, Select, Statement};
use cql_lite::lexer::{Keyword, KeywordClass};
use cql_lite::parser::split_statements;

/// The enums of the syntax tree that tell kinds of statements and clauses apart. Each of their
/// variants needs an example.
const KINDS: &[&str] = &[
    "AssignmentOperation",
    "Attribute",
    "ColumnPart",
    "DescribeTarget",
    "IfClause",
    "IndexTargetKind",
    "InsertSource",
    "JsonDefault",
    "Modification",
    "Permission",
    "Permissions",
    "Predicate",
    "Relation",
    "RelationTarget",
    "Resource",
    "RoleOption",
    "ScanLimit",
    "Selection",
    "ServiceLevelStatement",
    "Statement",
    "TableAlteration",
    "TableOption",
    "TypeAlteration",
];

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Concatenates the files directly in `directory`.
fn read_files(directory: &str) -> String {
    let mut text = String::new();
    for entry in fs::read_dir(repository_path(directory)).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() {
            text += &fs::read_to_string(path).unwrap();
        }
    }
    text
}

/// Returns the text between the first `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let (_, rest) = text.split_once(start).unwrap();
    rest.split_once(end).unwrap().0
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Returns the statements of the `cql` blocks in `pages`, without the shell's own commands.
fn examples(pages: &str) -> Vec<&str> {
    let mut statements = Vec::new();
    for block in pages.split("```cql\n").skip(1) {
        let script = split_statements(block.split_once("```").unwrap().0);
        assert_eq!(script.rest, "", "an example lacks its semicolon");
        statements.extend(script.complete);
    }
    statements.retain(|statement| !statement.starts_with("LOGIN "));
    statements
}

/// Returns the variants of the enum `name`, in the form `Statement::Select`.
fn declared_variants(source: &str, name: &str) -> Vec<String> {
    let mut variants = Vec::new();
    for line in between(source, &format!("pub enum {name} {{"), "\n}").lines() {
        if line.trim_start().starts_with(char::is_uppercase) {
            variants.push(format!("{name}::{}", words(line).next().unwrap()));
        }
    }
    variants
}

/// The variants that the examples use, in the form `Statement::Select`.
#[derive(Default)]
struct Coverage(BTreeSet<String>);

impl Coverage {
    fn add<T: Debug>(&mut self, value: &T) {
        let name = std::any::type_name::<T>().rsplit("::").next().unwrap();
        let debug = format!("{value:?}");
        self.0.insert(format!("{name}::{}", words(&debug).next().unwrap()));
    }

    fn add_all<'a, T: Debug + 'a>(&mut self, values: impl IntoIterator<Item = &'a T>) {
        for value in values {
            self.add(value);
        }
    }

    fn statement(&mut self, statement: &Statement) {
        self.add(statement);
        match statement {
            Statement::Select(select) => self.select(select),
            Statement::Insert(insert) => {
                self.add(&insert.source);
                if let InsertSource::Json { default, .. } = &insert.source {
                    self.add(default);
                }
            }
            Statement::Update(update) => {
                self.add_all(&update.attributes.list);
                self.add_all(update.assignments.iter().map(|assignment| &assignment.operation));
                self.condition(update.condition.as_ref());
            }
            Statement::Delete(delete) => {
                for target in &delete.targets {
                    let part = format!("{:?}", target.part);
                    self.0.insert(format!("DELETE ColumnPart::{}", words(&part).next().unwrap()));
                }
                self.condition(delete.condition.as_ref());
            }
            Statement::Batch(batch) => {
                self.add(&batch.kind);
                self.add_all(&batch.statements);
            }
            Statement::CreateTable(create) => self.add_all(&create.options),
            Statement::AlterTable(alter) => self.add(&alter.alteration),
            Statement::AlterType(alter) => self.add(&alter.alteration),
            Statement::CreateIndex(create) => {
                self.add_all(create.targets.iter().map(|target| &target.kind));
            }
            Statement::CreateView(create) => self.relations(&create.relations),
            Statement::CreateRole(create) => self.add_all(&create.options),
            Statement::AlterRole(alter) => self.add_all(&alter.options),
            Statement::Grant(grant) => {
                self.add(&grant.resource);
                self.add(&grant.permissions);
                if let Permissions::List(permissions) = &grant.permissions {
                    self.add_all(permissions);
                }
            }
            Statement::ServiceLevel(statement) => self.add(&**statement),
            Statement::Describe(describe) => self.add(&describe.target),
            _ => {}
        }
    }

    fn select(&mut self, select: &Select) {
        self.add(&select.selection);
        self.add_all(&select.scan_limit);
        self.relations(&select.relations);
    }

    fn relations(&mut self, relations: &[Relation]) {
        for relation in relations {
            self.add(relation);
            if let Relation::Predicate { target, predicate } = relation {
                self.add(target);
                self.add(predicate);
            }
        }
    }

    fn condition(&mut self, clause: Option<&IfClause>) {
        self.add_all(clause);
        if let Some(IfClause::Conditions(conditions)) = clause {
            self.add_all(conditions.iter().map(|condition| &condition.part));
        }
    }
}

#[test]
fn every_kind_of_statement_has_an_example() {
    let mut coverage = Coverage::default();
    for example in examples(&read_files("docs/reference/cql")) {
        let parsed = cql_lite::parse(example);
        assert!(parsed.is_ok(), "{example}: {parsed:?}");
        coverage.statement(&parsed.unwrap());
    }

    let mut source = read_files("cql-lite/src/ast");
    source += &fs::read_to_string(repository_path("cql-lite/src/ast.rs")).unwrap();
    let mut declared = BTreeSet::new();
    for name in KINDS {
        declared.extend(declared_variants(&source, name));
    }
    let parts = declared_variants(&source, "ColumnPart");
    declared.extend(parts.iter().map(|part| format!("DELETE {part}")));
    // The native protocol declares this enum, with a macro.
    let batch_kinds = (0..=u8::MAX).filter_map(cql_lite::wire::BatchKind::from_code);
    declared.extend(batch_kinds.map(|kind| format!("BatchKind::{kind:?}")));
    let missing: Vec<_> = declared.difference(&coverage.0).collect();
    assert!(missing.is_empty(), "docs/reference/cql has no example of {missing:?}");
    let unknown: Vec<_> = coverage.0.difference(&declared).collect();
    assert!(unknown.is_empty(), "the declarations of {unknown:?} were not found");
}

/// Returns the names in one of the shell's lists for completion, in lower case.
fn completions(list: &str) -> Vec<String> {
    let source =
        fs::read_to_string(repository_path("crates/requests/advice/src/builtins.rs")).unwrap();
    let declaration = between(&source, &format!("const {list}:"), "\n\n");
    let names: Vec<_> = declaration.split('"').skip(1).step_by(2).map(str::to_lowercase).collect();
    assert!(!names.is_empty());
    names
}

/// Functions are resolved by `match`, so the shell has the only list of them.
#[test]
fn every_function_has_an_example() {
    // `toJson` is another spelling of `to_json`.
    let normalize = |name: &str| name.to_lowercase().replace('_', "");
    let page = fs::read_to_string(repository_path("docs/reference/cql/functions.md")).unwrap();
    let mut called = BTreeSet::new();
    for example in examples(&page) {
        for (offset, _) in example.match_indices('(') {
            called.extend(words(&example[..offset]).last().map(normalize));
        }
    }

    let mut missing = completions("FUNCTIONS");
    missing.extend(completions("MASKS"));
    missing.retain(|name| !called.contains(&normalize(name)));
    assert!(missing.is_empty(), "docs/reference/cql/functions.md has no example of {missing:?}");
}

#[test]
fn every_type_has_an_example() {
    let page = fs::read_to_string(repository_path("docs/reference/cql/types.md")).unwrap();
    let mut used = BTreeSet::new();
    for example in examples(&page) {
        if example.starts_with("CREATE TABLE") {
            used.extend(words(example));
        }
    }

    let mut missing: Vec<_> = NativeType::ALL.iter().map(|native| native.name()).collect();
    missing.extend(["frozen", "list", "map", "set", "tuple", "vector"]);
    missing.retain(|name| !used.contains(name));
    assert!(missing.is_empty(), "docs/reference/cql/types.md has no example of {missing:?}");
}

#[test]
fn reserved_words_are_listed() {
    let page = fs::read_to_string(repository_path("docs/reference/cql/lexical.md")).unwrap();
    let listed: Vec<_> = words(between(&page, "```text", "```")).collect();
    let mut reserved = Vec::new();
    for keyword in Keyword::ALL {
        if keyword.class() == KeywordClass::Reserved {
            reserved.push(keyword.word().to_uppercase());
        }
    }
    assert_eq!(listed, reserved);
}
