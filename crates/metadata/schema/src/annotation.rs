//! Comments and security labels: texts that describe schema objects and have no other effect.

use std::collections::BTreeMap;

use cql_lite::ast::AnnotationKind;
use cql_lite::types::UdtType;
use cql_lite::types::names::{maybe_quote, maybe_quote_type};
use minicbor::{Decode, Encode};

use crate::print::string_literal;
use crate::{Column, Keyspace, KeyspaceOptions, Table};

const KINDS: [AnnotationKind; 2] = [AnnotationKind::Comment, AnnotationKind::SecurityLabel];

/// The texts of one object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
struct Annotation {
    #[n(0)]
    comment: Option<String>,
    #[n(1)]
    security_label: Option<String>,
}

impl Annotation {
    fn get(&self, kind: AnnotationKind) -> Option<&str> {
        match kind {
            AnnotationKind::Comment => self.comment.as_deref(),
            AnnotationKind::SecurityLabel => self.security_label.as_deref(),
        }
    }

    fn set(&mut self, kind: AnnotationKind, text: Option<String>) {
        match kind {
            AnnotationKind::Comment => self.comment = text,
            AnnotationKind::SecurityLabel => self.security_label = text,
        }
    }
}

/// The texts of a table and its columns, of a type and its fields, or of a keyspace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Annotations {
    #[n(0)]
    object: Annotation,
    /// By column id, or by the index of the field. Neither changes with a rename.
    #[n(1)]
    members: BTreeMap<u32, Annotation>,
}

impl Annotations {
    /// Returns a text of `member`, or of the object itself.
    fn get(&self, member: Option<u32>, kind: AnnotationKind) -> Option<&str> {
        match member {
            Some(member) => self.members.get(&member)?.get(kind),
            None => self.object.get(kind),
        }
    }

    /// Returns `current` with one text replaced, or `None` if no text remains.
    fn updated(
        current: Option<Annotations>,
        member: Option<u32>,
        kind: AnnotationKind,
        text: Option<String>,
    ) -> Option<Annotations> {
        let mut annotations = current.unwrap_or_default();
        if let Some(member) = member {
            let mut annotation = annotations.members.remove(&member).unwrap_or_default();
            annotation.set(kind, text);
            if annotation != Annotation::default() {
                annotations.members.insert(member, annotation);
            }
        } else {
            annotations.object.set(kind, text);
        }
        (annotations != Annotations::default()).then_some(annotations)
    }
}

fn statement(kind: AnnotationKind, target: &str, text: &str) -> String {
    format!("{} ON {target} IS {};", kind.keywords(), string_literal(text))
}

impl Table {
    /// Returns a text of `column`, or of the table itself.
    pub fn annotation(&self, column: Option<&Column>, kind: AnnotationKind) -> Option<&str> {
        if column.is_none() && kind == AnnotationKind::Comment {
            return Some(self.options.comment.as_str()).filter(|comment| !comment.is_empty());
        }
        self.annotations.as_ref()?.get(column.map(|column| column.id.0), kind)
    }

    /// Replaces or removes a text of `column`, or of the table itself.
    pub fn annotate(
        &mut self,
        column: Option<&Column>,
        kind: AnnotationKind,
        text: Option<String>,
    ) {
        if column.is_none() && kind == AnnotationKind::Comment {
            self.options.comment = text.unwrap_or_default();
            return;
        }
        let member = column.map(|column| column.id.0);
        self.annotations = Annotations::updated(self.annotations.take(), member, kind, text);
    }

    /// Returns the statements that recreate the texts, except for the `comment` option.
    pub(crate) fn annotation_statements(&self) -> Vec<String> {
        if self.annotations.is_none() {
            return Vec::new();
        }
        let name = format!("{}.{}", maybe_quote(&self.keyspace), maybe_quote(&self.name));
        let mut statements = Vec::new();
        if let Some(text) = self.annotation(None, AnnotationKind::SecurityLabel) {
            let target = format!("TABLE {name}");
            statements.push(statement(AnnotationKind::SecurityLabel, &target, text));
        }
        for column in self.columns() {
            for kind in KINDS {
                if let Some(text) = self.annotation(Some(column), kind) {
                    let target = format!("COLUMN {name}.{}", maybe_quote(&column.name));
                    statements.push(statement(kind, &target, text));
                }
            }
        }
        statements
    }
}

impl KeyspaceOptions {
    /// Returns a text of the keyspace.
    pub fn annotation(&self, kind: AnnotationKind) -> Option<&str> {
        self.annotations.as_ref()?.get(None, kind)
    }

    /// Replaces or removes a text of the keyspace.
    pub fn annotate(&mut self, kind: AnnotationKind, text: Option<String>) {
        self.annotations = Annotations::updated(self.annotations.take(), None, kind, text);
    }

    /// Returns a text of the type `name`, or of its field with the index `field`.
    pub fn type_annotation(
        &self,
        name: &str,
        field: Option<u32>,
        kind: AnnotationKind,
    ) -> Option<&str> {
        self.type_annotations.as_ref()?.get(name)?.get(field, kind)
    }

    /// Replaces or removes a text of the type `name`, or of its field with the index `field`.
    pub fn annotate_type(
        &mut self,
        name: &str,
        field: Option<u32>,
        kind: AnnotationKind,
        text: Option<String>,
    ) {
        let current = self.take_type_annotations(name);
        if let Some(annotations) = Annotations::updated(current, field, kind, text) {
            self.type_annotations.get_or_insert_default().insert(name.to_owned(), annotations);
        }
    }

    /// Removes and returns all texts of the type `name`.
    pub fn take_type_annotations(&mut self, name: &str) -> Option<Annotations> {
        let mut types = self.type_annotations.take()?;
        let annotations = types.remove(name);
        self.type_annotations = (!types.is_empty()).then_some(types);
        annotations
    }
}

impl Keyspace {
    /// Returns the statements that recreate the texts of the keyspace itself.
    pub(crate) fn annotation_statements(&self) -> Vec<String> {
        let target = format!("KEYSPACE {}", maybe_quote(&self.name));
        let to_statement = |kind| Some(statement(kind, &target, self.options.annotation(kind)?));
        KINDS.into_iter().filter_map(to_statement).collect()
    }

    /// Returns the statements that recreate the texts of one of the keyspace's types.
    pub(crate) fn type_annotation_statements(&self, udt: &UdtType) -> Vec<String> {
        let name = format!("{}.{}", maybe_quote(&udt.keyspace), maybe_quote_type(&udt.name));
        let mut statements = Vec::new();
        for kind in KINDS {
            if let Some(text) = self.options.type_annotation(&udt.name, None, kind) {
                statements.push(statement(kind, &format!("TYPE {name}"), text));
            }
            for (index, (field, _)) in (0..).zip(&udt.fields) {
                if let Some(text) = self.options.type_annotation(&udt.name, Some(index), kind) {
                    let target = format!("FIELD {name}.{}", maybe_quote(field));
                    statements.push(statement(kind, &target, text));
                }
            }
        }
        statements
    }
}
