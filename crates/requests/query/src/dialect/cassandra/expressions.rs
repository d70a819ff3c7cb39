//! The relations, terms, selectors, types and functions of Cassandra 5.0.

use std::collections::BTreeMap;

use cql_lite::ast::{
    self, CompareOperator, InValues, PathStep, Predicate, QualifiedName, Relation, RelationTarget,
    Selector, Term, TypeKind, TypeName,
};
use cql_lite::types::CqlType;
use helenus_request::error::{Error, Result};
use helenus_schema::IndexOperator;

use super::{Checker, unparsed, with_hint};

/// The native functions whose parameters have fixed types. Like the next list, it omits the
/// underscores, so that it also has the camel-case aliases.
const FUNCTIONS: &str = "abs add avg count countrows currentdate currenttime currenttimestamp \
    currenttimeuuid divide exp floor fromjson log log10 maxtimeuuid mintimeuuid modulo multiply \
    negate now round similaritycosine similaritydotproduct similarityeuclidean substract sum \
    todate token totimestamp tounixtimestamp uuid";

/// The native functions that are instantiated for the type of their first argument.
const GENERIC_FUNCTIONS: &str = "collectionavg collectioncount collectionmax collectionmin \
    collectionsum mapkeys mapvalues maskdefault maskhash maskinner masknull maskouter maskreplace \
    max min tojson";

/// The relations on one column.
#[derive(Default)]
struct RelationCounts {
    total: usize,
    likes: usize,
    elements: usize,
}

impl Checker<'_> {
    pub(super) fn relations(&mut self, relations: &[Relation]) -> Result<()> {
        let mut counts = BTreeMap::<&str, RelationCounts>::new();
        for relation in relations {
            let (target, predicate) = match relation {
                Relation::Predicate { target, predicate } => (target, predicate),
                Relation::Disjunction(_) => return unparsed("OR"),
                Relation::CustomIndex { index: _, value: _, position: _ } => continue,
            };
            self.predicate(predicate)?;
            self.invalid_if(
                matches!(predicate, Predicate::Compare { operator: CompareOperator::NotEqual, .. }),
                "!= in a WHERE clause",
            );
            let is_like = matches!(predicate, Predicate::Like(_));
            let mut is_element =
                matches!(predicate, Predicate::Contains(_) | Predicate::ContainsKey(_));
            let names = match target {
                RelationTarget::Token { columns: _, position: _ } => continue,
                RelationTarget::Tuple { columns, position: _ } => columns.as_slice(),
                RelationTarget::Column(name) => {
                    self.column_relation(name, is_like, is_element)?;
                    std::slice::from_ref(name)
                }
                RelationTarget::Element { column, key } => {
                    let is_frozen = self.column(column)?.is_some_and(|map| !map.ty.is_multi_cell());
                    self.invalid_if(is_frozen, "restricting an entry of a frozen map");
                    self.term(key)?;
                    is_element = true;
                    std::slice::from_ref(column)
                }
            };
            for name in names.iter().filter(|_| *predicate != Predicate::IsNotNull) {
                let count = counts.entry(name.as_str()).or_default();
                count.total += 1;
                count.likes += usize::from(is_like);
                count.elements += usize::from(is_element);
            }
        }
        for RelationCounts { total, likes, elements } in counts.values() {
            self.invalid_if(*likes > 0 && *total > 1, "LIKE with another relation on its column");
            self.invalid_if(
                (1..*total).contains(elements),
                "CONTAINS with a comparison of the whole collection",
            );
        }
        Ok(())
    }

    fn column_relation(
        &mut self,
        name: &ast::Identifier,
        is_like: bool,
        is_contains: bool,
    ) -> Result<()> {
        let (Some(table), Some(column)) = (self.table, self.column(name)?) else { return Ok(()) };
        let mut indexes = table.indexes.iter();
        self.invalid_if(
            is_like && !indexes.any(|index| index.supports(column, IndexOperator::Like(None))),
            "LIKE on a column without a SASI index",
        );
        self.invalid_if(is_contains && column.descending, "CONTAINS on a descending column");
        Ok(())
    }

    pub(super) fn predicate(&mut self, predicate: &Predicate) -> Result<()> {
        match predicate {
            Predicate::Compare { operator: _, value }
            | Predicate::Contains(value)
            | Predicate::ContainsKey(value)
            | Predicate::Like(value) => self.term(value),
            Predicate::In(InValues::List(terms)) => self.terms(terms),
            Predicate::In(InValues::Marker(_)) | Predicate::IsNotNull => Ok(()),
            Predicate::Between { .. } => unparsed("BETWEEN"),
            Predicate::NotIn(_) => unparsed("NOT IN"),
            Predicate::NotContains(_) | Predicate::NotContainsKey(_) => unparsed("NOT CONTAINS"),
            Predicate::MatchesAny(_) | Predicate::MatchesAll(_) => unparsed("text searches"),
            Predicate::IsNull => unparsed("IS NULL"),
        }
    }

    pub(super) fn terms<'t>(&mut self, terms: impl IntoIterator<Item = &'t Term>) -> Result<()> {
        terms.into_iter().try_for_each(|term| self.term(term))
    }

    pub(super) fn term(&mut self, term: &Term) -> Result<()> {
        match term {
            Term::Literal(_) | Term::Null(_) | Term::Marker(_) => Ok(()),
            Term::List(list) | Term::Set(list) | Term::Tuple(list) => self.terms(&list.elements),
            Term::Map(map) => self.terms(map.entries.iter().flat_map(|(key, value)| [key, value])),
            Term::Udt(udt) => self.terms(udt.fields.iter().map(|(_, value)| value)),
            Term::Function(call) => {
                self.function(&call.name);
                self.terms(&call.arguments)
            }
            Term::TypeHint(hint) => {
                self.type_name(&hint.type_name);
                self.term(&hint.operand)
            }
            Term::Cast(cast) => self.term(&cast.operand),
            Term::Arithmetic(chain) => {
                self.term(&chain.first)?;
                self.terms(chain.rest.iter().map(|step| &step.operand))
            }
            Term::Negate(negate) => self.term(&negate.operand),
            Term::Reference(_) => unparsed("the variables of transactions"),
        }
    }

    /// Checks a selector whose context gives it no type.
    pub(super) fn typed_selector(&mut self, selector: &Selector) -> Result<()> {
        self.require_type(has_type(selector, false));
        self.selector(selector)
    }

    fn require_type(&mut self, has_type: bool) {
        self.invalid_if(
            !has_type,
            "inferring the type of a selected literal or of parentheses; add a type hint, as in \
             (int)1",
        );
    }

    fn selectors<'s>(&mut self, selectors: impl IntoIterator<Item = &'s Selector>) -> Result<()> {
        selectors.into_iter().try_for_each(|selector| self.selector(selector))
    }

    fn selector(&mut self, selector: &Selector) -> Result<()> {
        match selector {
            Selector::Column(_) | Selector::CountRows(_) => Ok(()),
            Selector::Term(term) => self.term(term),
            Selector::CellInfo(info) => self.path(&info.path),
            Selector::Cast(cast) => self.typed_selector(&cast.operand),
            Selector::Function(call) => {
                let is_generic = self.function(&call.name);
                if is_generic && let Some(first) = call.arguments.first() {
                    self.require_type(has_type(first, true));
                }
                self.selectors(&call.arguments)
            }
            Selector::TypeHint(hint) => {
                self.type_name(&hint.type_name);
                self.selector(&hint.operand)
            }
            Selector::Parenthesized(list) | Selector::List(list) | Selector::Set(list) => {
                self.selectors(&list.elements)
            }
            Selector::MapOrUdt(map) => {
                self.selectors(map.entries.iter().flat_map(|(key, value)| [key, value]))
            }
            Selector::Path(path) => {
                self.typed_selector(&path.base)?;
                self.path(&path.steps)
            }
            Selector::Arithmetic(chain) => {
                self.selector(&chain.first)?;
                self.selectors(chain.rest.iter().map(|step| &step.operand))
            }
            Selector::Negate(negate) => self.selector(&negate.operand),
        }
    }

    fn path(&mut self, steps: &[PathStep]) -> Result<()> {
        for step in steps {
            match step {
                PathStep::Field(_) => {}
                PathStep::Element(key) => self.term(key)?,
                PathStep::Slice(from, to) => self.terms(from.iter().chain(to))?,
            }
        }
        Ok(())
    }

    /// Checks the name of a function, and returns whether it is one of [`GENERIC_FUNCTIONS`].
    pub(super) fn function(&mut self, function: &QualifiedName) -> bool {
        let name = function.name.as_str().replace('_', "").to_ascii_lowercase();
        let is_in = |names: &str| names.split(' ').any(|known| known == name);
        let is_conversion =
            name.ends_with("asblob") || name.starts_with("blobas") || name.starts_with("castas");
        let is_generic = is_in(GENERIC_FUNCTIONS);
        if !is_generic && !is_conversion && !is_in(FUNCTIONS) && self.rejection.is_none() {
            self.reject(with_hint(Error::invalid(format!("Unknown function '{function}'"))));
        }
        is_generic
    }

    pub(super) fn type_name(&mut self, name: &TypeName) {
        match &name.kind {
            TypeKind::Native(_) | TypeKind::Custom(_) => {}
            TypeKind::List(element)
            | TypeKind::Set(element)
            | TypeKind::Vector(element, _)
            | TypeKind::Frozen(element) => self.type_name(element),
            TypeKind::Map(key, value) => {
                self.type_name(key);
                self.type_name(value);
            }
            TypeKind::Tuple(components) => {
                for component in components {
                    self.type_name(component);
                }
            }
            TypeKind::User(_) => {
                let is_empty = self.resolve_type(name) == Some(CqlType::Empty);
                self.invalid_if(is_empty, "the type name empty");
            }
        }
    }

    /// Returns `None` if planning will fail to resolve the type.
    pub(super) fn resolve_type(&self, name: &TypeName) -> Option<CqlType> {
        let keyspace = self.table.map(|table| table.keyspace.as_str()).or(self.keyspace);
        let ty = crate::type_name::resolve(self.schema, keyspace.unwrap_or_default(), name).ok()?;
        self.meter.charge(100 * cql_lite::types::cost::component_count(&ty)).ok()?;
        Some(ty)
    }
}

/// Returns whether Cassandra infers a type for `selector`. Only in the argument of a function does
/// it infer that of a constant.
fn has_type(selector: &Selector, is_argument: bool) -> bool {
    let has_type = |selector| has_type(selector, is_argument);
    match selector {
        Selector::Term(_) => is_argument,
        Selector::MapOrUdt(_) => false,
        Selector::Parenthesized(list) => {
            list.elements.len() > 1 && list.elements.iter().all(has_type)
        }
        Selector::List(list) | Selector::Set(list) => list.elements.iter().any(has_type),
        _ => true,
    }
}
