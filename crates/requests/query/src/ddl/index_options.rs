//! Validates the column types and options of SAI and SASI definitions.

use cql_lite::types::CqlType;
use cql_lite::wire::class_name;

use helenus_filter::WordAnalyzer;
use helenus_request::error::{Error, Result};
use helenus_schema::print::map_literal;
use helenus_schema::{Column, ColumnKind, Index, IndexClass, IndexTarget, Table};

const TEXT_OPTIONS: [&str; 3] = ["ascii", "case_sensitive", "normalize"];
const VECTOR_OPTIONS: [&str; 4] =
    ["maximum_node_connections", "construction_beam_width", "similarity_function", "optimize_for"];

const ANALYZER_PACKAGE: &str = "org.apache.cassandra.index.sasi.analyzer.";

const VECTOR_WARNING: &str = "SAI ANN indexes on vector columns are experimental and are not \
    recommended for production use.\nThey don't yet support SELECT queries with:\n \
    * Consistency level higher than ONE/LOCAL_ONE.\n * Paging.\n * No LIMIT clauses.\n \
    * PER PARTITION LIMIT clauses.\n * GROUP BY clauses.\n * Aggregation functions.\n \
    * Filters on columns without a SAI index.";

fn option<'a>(index: &'a Index, name: &str) -> Option<&'a str> {
    index.options.get(name).map(String::as_str)
}

fn is_text(ty: &CqlType) -> bool {
    matches!(ty, CqlType::Text | CqlType::Ascii)
}

/// Validates a SAI definition that is not yet in `table`.
pub(super) fn check_sai(
    table: &Table,
    column: &Column,
    index: &Index,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let names = index.options.keys().map(String::as_str);
    let unknown: Vec<&str> = names
        .filter(|name| !TEXT_OPTIONS.contains(name) && !VECTOR_OPTIONS.contains(name))
        .filter(|name| *name != Index::CLASS_OPTION)
        .collect();
    if !unknown.is_empty() {
        return Err(Error::config(format!(
            "Properties specified [{}] are not understood by StorageAttachedIndex",
            unknown.join(", ")
        )));
    }
    let identity = (IndexClass::Sai, index.column, index.target);
    let mut others = table.indexes.iter().filter(|other| other.word_analyzer().is_none());
    if others.any(|other| (other.class, other.column, other.target) == identity) {
        return Err(Error::invalid(format!(
            "Cannot create more than one storage-attached index on the same column: {}",
            column.name
        )));
    }
    let components: Vec<&CqlType> = match (&column.ty, index.target) {
        (CqlType::Map(key, value), IndexTarget::Entries) => vec![key, value],
        (CqlType::Map(key, _), IndexTarget::Keys) => vec![key],
        (CqlType::List(value) | CqlType::Set(value) | CqlType::Map(_, value), _) => vec![value],
        (ty, _) => vec![ty],
    };
    let term_type = match components[..] {
        [ty] => ty.clone(),
        _ => composite_type(&components),
    };
    check_text_options(column, index, &term_type)?;
    check_vector_options(index, &term_type)?;
    let is_unsupported = |ty: &&&CqlType| match ty {
        CqlType::Legacy(legacy) => legacy.scalar_type().is_some(),
        _ => matches!(ty, CqlType::Blob | CqlType::Custom(_)),
    };
    if let Some(ty) = components.iter().find(is_unsupported) {
        return Err(Error::invalid(format!("Unsupported type: {ty}")));
    }
    if let CqlType::Vector(element, dimension) = term_type.unfrozen() {
        if **element != CqlType::Float {
            return Err(Error::invalid(
                "SAI ANN indexes are only allowed on vector columns with float elements",
            ));
        }
        let similarity = option(index, "similarity_function");
        if *dimension == 1 && similarity.is_none_or(|name| name.eq_ignore_ascii_case("cosine")) {
            return Err(Error::invalid(
                "Cosine similarity is not supported for single-dimension vectors",
            ));
        }
        warnings.push(VECTOR_WARNING.to_owned());
    }
    Ok(())
}

/// Checks that `column` can have a text index.
pub(crate) fn check_text_column(column: &Column) -> Result<()> {
    if column.kind == ColumnKind::Regular && is_text(&column.ty) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "Text search needs a text or ascii column that is neither static nor part of the primary key, \
         but {} is not one",
        column.name
    )))
}

/// Validates a `fulltext_index`, or a SAI definition with Astra's `index_analyzer`.
pub(super) fn check_text_index(table: &Table, column: &Column, index: &Index) -> Result<()> {
    let name = &column.name;
    check_text_column(column)?;
    let known: &[&str] = if index.is_fulltext() {
        &[Index::ANALYZER_OPTION, Index::ASCII_OPTION, "positions"]
    } else {
        &[Index::INDEX_ANALYZER_OPTION, Index::ASCII_OPTION]
    };
    let is_unknown = |key: &&String| *key != Index::CLASS_OPTION && !known.contains(&key.as_str());
    if let Some(unknown) = index.options.keys().find(is_unknown) {
        return Err(Error::invalid(format!(
            "Unknown option '{unknown}' for this text index, which accepts: {}",
            known.join(", ")
        )));
    }
    if index.word_analyzer().is_none() {
        return Err(Error::invalid(format!(
            "Unknown analyzer '{}'; use one of: {}",
            option(index, known[0]).unwrap_or_default(),
            WordAnalyzer::names().collect::<Vec<_>>().join(", ")
        )));
    }
    if let Some(value) = option(index, Index::ASCII_OPTION) {
        check_boolean(Index::ASCII_OPTION, value)?;
    }
    // Phrases are checked in the rows, so they work with either value.
    if let Some(value) = option(index, "positions") {
        check_boolean("positions", value)?;
    }
    let is_rival = |other: &&Index| other.column == column.id && other.word_analyzer().is_some();
    if let Some(other) = table.indexes.iter().find(is_rival) {
        return Err(Error::invalid(format!(
            "{name} already has the text index {}; drop that one first",
            other.name
        )));
    }
    Ok(())
}

/// Returns the type that Cassandra's messages name for map entries.
fn composite_type(components: &[&CqlType]) -> CqlType {
    let classes: Vec<String> = components.iter().map(|ty| class_name::print(ty)).collect();
    CqlType::Custom(format!("org.apache.cassandra.db.marshal.CompositeType({})", classes.join(",")))
}

fn check_text_options(column: &Column, index: &Index, term_type: &CqlType) -> Result<()> {
    let mut options = index.options.clone();
    options.retain(|name, _| TEXT_OPTIONS.contains(&name.as_str()));
    if options.is_empty() {
        return Ok(());
    }
    if column.kind.is_key() {
        return Err(Error::invalid(format!(
            "Analysis options are not supported on primary key columns, but found {}",
            map_literal(&options)
        )));
    }
    if !is_text(term_type) {
        return Err(Error::invalid(format!("CQL type {term_type} cannot be analyzed.")));
    }
    for (name, value) in &options {
        if value.is_empty() {
            return Err(Error::invalid(format!("Empty value for boolean option '{name}'")));
        }
        check_boolean(name, value)?;
    }
    Ok(())
}

fn check_boolean(name: &str, value: &str) -> Result<()> {
    if value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false") {
        return Ok(());
    }
    Err(Error::invalid(format!("Illegal value for boolean option '{name}': {value}")))
}

fn check_vector_options(index: &Index, term_type: &CqlType) -> Result<()> {
    if !term_type.is_vector() && VECTOR_OPTIONS.iter().any(|name| option(index, name).is_some()) {
        return Err(Error::invalid(format!("CQL type {term_type} cannot have vector options")));
    }
    // Cassandra's default configuration rejects the parameters of its graphs too.
    for (name, subject) in [
        ("maximum_node_connections", "Maximum node connections"),
        ("construction_beam_width", "Construction beam width"),
    ] {
        if option(index, name).is_some() {
            return Err(Error::invalid(format!(
                "{subject} cannot be set without enabling SAI_VECTOR_ALLOW_CUSTOM_PARAMETERS"
            )));
        }
    }
    let unrecognized = |name: &str, valid: &[&str]| {
        option(index, name).map(str::to_ascii_uppercase).filter(|value| !valid.contains(&&**value))
    };
    let reject = |subject: String, valid: &[&str]| {
        Err(Error::invalid(format!(
            "{subject} was not recognized for index null. Valid values are: {}",
            valid.join(", ")
        )))
    };
    let functions = ["EUCLIDEAN", "DOT_PRODUCT", "COSINE"];
    let goals = ["LATENCY", "RECALL"];
    if let Some(value) = unrecognized("similarity_function", &functions) {
        return reject(format!("Similarity function {value}"), &functions);
    }
    if let Some(value) = unrecognized("optimize_for", &goals) {
        return reject(format!("optimize_for '{value}'"), &goals);
    }
    Ok(())
}

/// Validates a SASI definition. As in Cassandra, unknown options are ignored, and any boolean other
/// than `true` is false.
pub(super) fn check_sasi(column: &Column, index: &Index) -> Result<()> {
    if column.ty.is_multi_cell() {
        return Err(Error::config("complex columns are not yet supported by SASI"));
    }
    if column.kind == ColumnKind::PartitionKey {
        return Err(Error::config("partition key columns are not yet supported by SASI"));
    }
    // SASI does not recognize the reversed type of a descending column as text.
    let is_text = is_text(&column.ty) && !column.descending;
    let flag = |name| option(index, name).map(|value| value.eq_ignore_ascii_case("true"));
    let analyzer = option(index, "analyzer_class");
    if let Some(class) = analyzer {
        match class.strip_prefix(ANALYZER_PACKAGE).unwrap_or_default() {
            "NoOpAnalyzer" => {}
            "StandardAnalyzer" => return Err(Error::unsupported("SASI's StandardAnalyzer")),
            name @ ("NonTokenizingAnalyzer" | "DelimiterAnalyzer") if !is_text => {
                return Err(Error::config(format!("{name} does not support type {}", column.ty)));
            }
            "NonTokenizingAnalyzer" => {
                let lower = flag("normalize_lowercase");
                let upper = flag("normalize_uppercase");
                if flag("case_sensitive").is_some() && lower.or(upper).is_some() {
                    return Err(Error::config(
                        "case_sensitive option cannot be specified together with either \
                         normalize_lowercase or normalize_uppercase",
                    ));
                }
                if (lower, upper) == (Some(true), Some(true)) {
                    return Err(Error::config(
                        "normalize_lowercase and normalize_uppercase cannot both be true",
                    ));
                }
            }
            "DelimiterAnalyzer" => {
                if option(index, "delimiter").is_some_and(|text| text.encode_utf16().count() != 1) {
                    return Err(Error::config("delimiter must be a single character"));
                }
            }
            _ => return Err(Error::config(format!("Unable to find analyzer class '{class}'"))),
        }
    }
    let mode = option(index, "mode").unwrap_or("PREFIX");
    if !["PREFIX", "CONTAINS", "SPARSE"].iter().any(|known| known.eq_ignore_ascii_case(mode)) {
        return Err(Error::config(format!("Incorrect index mode: {mode}")));
    }
    let memory = option(index, "max_compaction_flush_memory_in_mb");
    if let Some(value) = memory.filter(|value| value.parse::<i64>().is_err()) {
        return Err(Error::config(format!(
            "Failed to validate custom indexer options: max_compaction_flush_memory_in_mb={value}"
        )));
    }
    if mode.eq_ignore_ascii_case("SPARSE") {
        if flag("is_literal").unwrap_or(is_text) {
            return Err(Error::config("SPARSE mode is only supported on non-literal columns."));
        }
        if analyzer.is_some() || flag("analyzed") == Some(true) {
            return Err(Error::config("SPARSE mode doesn't support analyzers."));
        }
    }
    Ok(())
}
