//! Classification of statements for the audit log.

use cql_lite::ast::{AnnotationTarget, Identifier, QualifiedName, Statement};
use helenus_auth::audit::Category;
use helenus_schema::Table;

use crate::prepared::{Plan, Prepared};

impl Prepared {
    /// Returns the statement's audit category.
    pub fn audit_category(&self) -> Category {
        match &self.plan {
            Plan::Select(_) | Plan::Use(_) | Plan::Describe(_) | Plan::Explain(_) => Category::Read,
            Plan::Transaction(plan) if plan.is_read_only() => Category::Read,
            Plan::Modify(_) | Plan::Batch(_) | Plan::Transaction(_) => Category::Write,
            Plan::Truncate(_) | Plan::Ddl(_) => Category::Ddl,
            Plan::Role(_) => Category::Role,
        }
    }

    /// Returns the keyspace and table of each object that the statement names, or one empty pair.
    pub fn audit_targets(&self) -> Vec<(Option<&str>, Option<&str>)> {
        fn target(table: &Table) -> (Option<&str>, Option<&str>) {
            (Some(&table.keyspace), Some(&table.name))
        }
        let plan = match &self.plan {
            Plan::Explain(explain) => &explain.plan,
            plan => plan,
        };
        vec![match plan {
            Plan::Batch(batch) if !batch.statements.is_empty() => {
                return batch.statements.iter().map(|plan| target(&plan.table)).collect();
            }
            Plan::Transaction(plan) => return plan.tables().map(|table| target(table)).collect(),
            Plan::Select(plan) => target(&plan.table),
            Plan::Modify(plan) => target(&plan.table),
            Plan::Truncate(table) => target(table),
            Plan::Use(keyspace) => (Some(keyspace), None),
            Plan::Ddl(statement) => ddl_target(statement, self.keyspace.as_deref()),
            Plan::Batch(_) | Plan::Describe(_) | Plan::Role(_) | Plan::Explain(_) => (None, None),
        }]
    }
}

fn ddl_target<'a>(
    statement: &'a Statement,
    current_keyspace: Option<&'a str>,
) -> (Option<&'a str>, Option<&'a str>) {
    let keyspace = |name: &'a QualifiedName| {
        name.keyspace.as_ref().map(Identifier::as_str).or(current_keyspace)
    };
    let table = |name: &'a QualifiedName| (keyspace(name), Some(name.name.as_str()));
    match statement {
        Statement::CreateKeyspace(create) => (Some(create.keyspace.as_str()), None),
        Statement::AlterKeyspace(alter) => (Some(alter.keyspace.as_str()), None),
        Statement::DropKeyspace(drop) => (Some(drop.name.as_str()), None),
        Statement::CreateTable(create) => table(&create.table),
        Statement::CreateTableLike(create) => table(&create.table),
        Statement::Annotate(annotate) => match &annotate.target {
            AnnotationTarget::Keyspace(name) => (Some(name.as_str()), None),
            AnnotationTarget::Table(name) | AnnotationTarget::Column(name, _) => table(name),
            AnnotationTarget::Type(name) | AnnotationTarget::Field(name, _) => {
                (keyspace(name), None)
            }
        },
        Statement::AlterTable(alter) => table(&alter.table),
        Statement::DropTable(drop) => table(&drop.name),
        Statement::CreateIndex(create) => table(&create.table),
        Statement::CreateType(create) => (keyspace(&create.name), None),
        Statement::AlterType(alter) => (keyspace(&alter.name), None),
        Statement::DropType(drop) | Statement::DropIndex(drop) => (keyspace(&drop.name), None),
        _ => (None, None),
    }
}
