//! Says where the value of each column comes from: a field of the file, or an expression.

use cql_lite::lexer::{Lexer, Token, TokenKind};
use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;
use helenus_query::Expression;
use helenus_schema::ColumnKind;

use super::definition;
use crate::copy::command::CopyCommand;
use crate::copy::error::CopyUsageError;
use crate::copy::options::CopyOptions;
use crate::copy::source::fields::{Fields, Meaning};
use crate::copy::{CopyTable, prepare, times};
use crate::error::ShellError;
use crate::schema::Column;
use crate::session::Session;

/// Words of an expression that never name a field.
const RESERVED_WORDS: [&str; 4] = ["as", "null", "nan", "infinity"];

/// A column of the table. Its slots are those of a [`Row`](crate::copy::source::Row).
#[derive(Clone)]
pub(super) struct TableColumn {
    pub(super) name: String,
    pub(super) ty: CqlType,
    pub(super) kind: ColumnKind,
    pub(super) is_not_null: bool,
    pub(super) is_multi_cell: bool,
    /// `None` if it is not imported.
    pub(super) slot: Option<usize>,
    pub(super) write_time_slot: Option<usize>,
    pub(super) ttl_slot: Option<usize>,
}

/// A value that is computed from fields.
pub(super) struct Computed {
    pub(super) name: String,
    pub(super) expression: Expression,
    /// The field of each marker of the expression.
    pub(super) inputs: Vec<usize>,
    /// Whether the expression is more than a field or a constant.
    pub(super) has_arithmetic: bool,
    pub(super) slot: usize,
}

/// What is the same for all files of an import.
pub(super) struct Mapping {
    pub(super) fields: Fields,
    pub(super) is_transactional: bool,
    /// Primary key first.
    pub(super) columns: Vec<TableColumn>,
    pub(super) computed: Vec<Computed>,
    /// Indexes into `computed`, for `USING TIMESTAMP` and `USING TTL`.
    pub(super) write_time: Option<usize>,
    pub(super) ttl: Option<usize>,
    pub(super) export_time_slot: Option<usize>,
}

impl Mapping {
    pub(super) fn new(
        session: &mut Session,
        command: &CopyCommand,
        table: &CopyTable,
        options: &CopyOptions,
    ) -> Result<Mapping, ShellError> {
        let expressions = &command.expressions;
        let has_times =
            options.ttl.is_some() || expressions.ttl.is_some() || expressions.write_time.is_some();
        if table.is_counter() && has_times {
            return Err(CopyUsageError::CounterTimes.into());
        }
        let fields = Fields::new(table.qualified_name(), !command.columns.is_empty());
        let definition = definition::describe(session, table)?;
        let mut mapping = Mapping {
            fields,
            is_transactional: definition.is_transactional,
            columns: describe_columns(session, table, &definition.not_null)?,
            computed: Vec::new(),
            write_time: None,
            ttl: None,
            export_time_slot: None,
        };
        mapping.add_fields(command, table, options)?;
        mapping.fields.first_time_field = mapping.fields.all.len();
        if !table.is_counter() {
            mapping.add_time_fields(command, options);
        }
        for (name, text) in &expressions.columns {
            let column = table.require(name)?;
            let ty = mapping.columns[column].ty.clone();
            let index = mapping.add_computed(name, text, Some(&ty))?;
            mapping.columns[column].slot = Some(mapping.computed[index].slot);
        }
        if let Some(text) = &expressions.write_time {
            mapping.write_time = Some(mapping.add_time("the write time", text)?);
        }
        if let Some(text) = &expressions.ttl {
            mapping.ttl = Some(mapping.add_time("the TTL", text)?);
        }
        Ok(mapping)
    }

    pub(super) fn slot_count(&self) -> usize {
        self.fields.all.len() + self.computed.len()
    }

    fn add_fields(
        &mut self,
        command: &CopyCommand,
        table: &CopyTable,
        options: &CopyOptions,
    ) -> Result<(), CopyUsageError> {
        let expressions = &command.expressions;
        let texts = expressions.columns.iter().map(|(_, text)| text);
        let texts = texts.chain(&expressions.write_time).chain(&expressions.ttl);
        let inputs: Vec<String> =
            texts.flat_map(|text| field_names(text)).map(|(_, name)| name).collect();
        let is_input = |name: &str| inputs.iter().any(|input| input == name);
        let is_computed = |name: &str| expressions.columns.iter().any(|(column, _)| column == name);
        let is_skipped = |name: &str| options.skip_columns.iter().any(|skipped| skipped == name);

        let mut listed: Vec<_> =
            command.columns.iter().map(|c| (c.name.as_str(), c.ty.as_deref())).collect();
        if listed.is_empty() {
            let names = table.columns.iter().map(|column| column.name.as_str());
            listed.extend(
                names.filter(|name| !is_computed(name) || is_input(name)).map(|name| (name, None)),
            );
        }
        for (name, declared) in listed {
            if (is_skipped(name) || is_computed(name)) && !is_input(name) {
                self.fields.positional.push(Meaning::Skipped);
                continue;
            }
            if self.fields.index_of(name).is_some() {
                return Err(CopyUsageError::RepeatedName(name.to_owned()));
            }
            // A field of another type reaches a column only through an expression.
            let is_written = declared.is_none() && !is_skipped(name);
            let column =
                if is_input(name) { table.require(name).ok() } else { Some(table.require(name)?) };
            let ty = match (declared, column) {
                (Some(ty), _) => compile(name, &format!("({ty})?"), None)?.ty().clone(),
                (None, Some(column)) => self.columns[column].ty.clone(),
                (None, None) => CqlType::Text,
            };
            let field = self.fields.add(name, ty);
            self.fields.positional.push(Meaning::Field(field));
            let is_key = column.is_some_and(|column| self.columns[column].kind.is_key());
            if is_key {
                self.fields.keys.push(field);
            }
            if self.fields.is_listed || is_key || is_input(name) {
                self.fields.required.push(field);
            }
            match column {
                Some(column) if is_written => self.columns[column].slot = Some(field),
                Some(_) if declared.is_some() && !is_computed(name) && !is_skipped(name) => {
                    let message =
                        "its field has a type in the list, so SET must assign it".to_owned();
                    return Err(CopyUsageError::Expression { name: name.to_owned(), message });
                }
                _ => {}
            }
        }
        for name in &inputs {
            if self.fields.index_of(name).is_none() {
                if self.fields.is_listed {
                    return Err(CopyUsageError::MissingInput(name.clone()));
                }
                let field = self.fields.add(name, CqlType::Text);
                self.fields.required.push(field);
            }
        }
        let others = table.columns.iter().map(|column| &column.name).chain(&options.skip_columns);
        for name in others.filter(|name| !name.is_empty()) {
            self.fields.define(name, Meaning::Skipped);
        }
        Ok(())
    }

    /// Adds the fields with the times of each column. The times of the command take precedence.
    fn add_time_fields(&mut self, command: &CopyCommand, options: &CopyOptions) {
        let takes_write_times = command.expressions.write_time.is_none();
        let takes_ttls = command.expressions.ttl.is_none() && options.ttl.is_none();
        let fields = &mut self.fields;
        let mut add = |name: &str, ty: CqlType, is_wanted: bool| {
            if is_wanted && fields.resolve(name).is_none() {
                return Some(fields.add(name, ty));
            }
            fields.define(name, Meaning::Skipped);
            None
        };
        for column in self.columns.iter_mut().filter(|column| !column.kind.is_key()) {
            let per_cell = |ty| if column.is_multi_cell { CqlType::List(Box::new(ty)) } else { ty };
            let is_imported = column.slot.is_some();
            let name = times::write_time_name(&column.name);
            column.write_time_slot =
                add(&name, per_cell(CqlType::Bigint), is_imported && takes_write_times);
            let name = times::ttl_name(&column.name);
            column.ttl_slot = add(&name, per_cell(CqlType::Int), is_imported && takes_ttls);
        }
        self.export_time_slot = add(times::EXPORT_TIME, CqlType::Bigint, takes_ttls);
    }

    /// Compiles an expression, and returns its index in [`Self::computed`].
    fn add_computed(
        &mut self,
        name: &str,
        text: &str,
        ty: Option<&CqlType>,
    ) -> Result<usize, CopyUsageError> {
        let mut rewritten = String::new();
        let mut copied = 0;
        let mut inputs = Vec::new();
        for (token, input) in field_names(text) {
            let field = self.fields.index_of(&input).ok_or(CopyUsageError::MissingInput(input))?;
            let ty = &self.fields.all[field].ty;
            rewritten += &format!("{}({ty})?", &text[copied..token.start]);
            copied = token.end;
            inputs.push(field);
        }
        rewritten += &text[copied..];
        self.computed.push(Computed {
            name: name.to_owned(),
            expression: compile(name, &rewritten, ty)?,
            inputs,
            has_arithmetic: tokens(text).len() > 1,
            slot: self.slot_count(),
        });
        Ok(self.computed.len() - 1)
    }

    fn add_time(&mut self, name: &str, text: &str) -> Result<usize, CopyUsageError> {
        use CqlType::{Bigint, Date, Int, Smallint, Timestamp, Tinyint};
        let index = self.add_computed(name, text, None)?;
        match self.computed[index].expression.ty() {
            Timestamp | Date | Bigint | Int | Smallint | Tinyint => Ok(index),
            other => {
                let message = format!(
                    "it must be a timestamp, a date or an integer, but is {other}{TYPE_ADVICE}"
                );
                Err(CopyUsageError::Expression { name: name.to_owned(), message })
            }
        }
    }
}

const TYPE_ADVICE: &str = ". A field that is no column is text, unless the column list gives it a \
                           type, as in (id, seen timestamp)";

fn compile(name: &str, text: &str, ty: Option<&CqlType>) -> Result<Expression, CopyUsageError> {
    Expression::compile(name, text, ty).map_err(|error| {
        let advice = if text.contains("(text)?") { TYPE_ADVICE } else { "" };
        CopyUsageError::Expression {
            name: name.to_owned(),
            message: format!("{}{advice}", error.message),
        }
    })
}

fn tokens(text: &str) -> Vec<Token> {
    let mut lexer = Lexer::new(text);
    std::iter::from_fn(|| lexer.next_token().ok().filter(|token| token.kind != TokenKind::End))
        .collect()
}

/// Returns the words of an expression that name fields, as opposed to functions and types.
fn field_names(text: &str) -> Vec<(Token, String)> {
    let tokens = tokens(text);
    let source = |index: Option<usize>| {
        index.and_then(|index| tokens.get(index)).map_or("", |t| t.source(text))
    };
    let mut names = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        let name = match token.kind {
            TokenKind::QuotedName => token.text(text),
            TokenKind::Identifier | TokenKind::Keyword(_) => token.text(text).to_ascii_lowercase(),
            _ => continue,
        };
        let [before, after, next] =
            [index.checked_sub(1), Some(index + 1), Some(index + 2)].map(source);
        let is_reserved =
            token.kind != TokenKind::QuotedName && RESERVED_WORDS.contains(&name.as_str());
        let is_function = matches!(after, "(" | ".");
        let precedes_operand =
            next.starts_with(|c: char| c.is_alphanumeric() || "'\"(".contains(c));
        let is_type = before.eq_ignore_ascii_case("as")
            || (before, after) == ("(", ")")
                && precedes_operand
                && !next.eq_ignore_ascii_case("as");
        if !is_reserved && !is_function && !is_type {
            names.push((*token, name));
        }
    }
    names
}

/// Learns the types from a prepared statement, which needs no permission to read.
fn describe_columns(
    session: &mut Session,
    table: &CopyTable,
    not_null: &[String],
) -> Result<Vec<TableColumn>, ShellError> {
    let name = table.qualified_name();
    let (key, others) =
        table.columns.split_at(table.columns.partition_point(|column| column.kind.is_key()));
    let list = |columns: &[Column], format: fn(String) -> String, separator| {
        Vec::from_iter(columns.iter().map(|column| format(maybe_quote(&column.name))))
            .join(separator)
    };
    let mut types: Vec<CqlType>;
    if table.is_counter() {
        let increments = list(others, |name| format!("{name} = {name} + ?"), ", ");
        let relations = list(key, |name| format!("{name} = ?"), " AND ");
        let update = format!("UPDATE {name} SET {increments} WHERE {relations}");
        types = prepare(session, &update)?.bindings.into_iter().map(|spec| spec.ty).collect();
        types.rotate_left(others.len());
    } else {
        let markers = vec!["?"; table.columns.len()].join(", ");
        let insert = format!(
            "INSERT INTO {name} ({}) VALUES ({markers})",
            list(&table.columns, |name| name, ", ")
        );
        types = prepare(session, &insert)?.bindings.into_iter().map(|spec| spec.ty).collect();
    }
    let describe = |(column, ty): (&Column, CqlType)| TableColumn {
        name: column.name.clone(),
        kind: column.kind,
        is_not_null: not_null.contains(&column.name),
        // The protocol does not say whether a type is frozen.
        is_multi_cell: ty.unfrozen().is_multi_cell() && !column.ty.starts_with("frozen<"),
        ty,
        slot: None,
        write_time_slot: None,
        ttl_slot: None,
    };
    Ok(table.columns.iter().zip(types).map(describe).collect())
}
