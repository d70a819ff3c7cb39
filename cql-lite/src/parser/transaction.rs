//! `BEGIN TRANSACTION … COMMIT TRANSACTION`
//!
//! `TRANSACTION`, `LET`, `THEN`, `ELSE`, `END` and `COMMIT` are not keywords, so they remain valid
//! as names everywhere. The semicolons are optional, unlike in Cassandra 6, because some clients
//! split their input at each one and would run the writes separately.

use super::cursor::{ParseResult, Parser};
use crate::ast::{
    Branch, Let, OutputValue, Reference, Term, Transaction, TransactionCondition, TransactionOutput,
};
use crate::lexer::{Keyword, Symbol, TokenKind};

impl Parser<'_> {
    /// Parses a transaction, starting at `BEGIN`.
    pub(super) fn transaction(&mut self) -> ParseResult<Transaction> {
        self.skip(2);
        self.in_transaction = true;
        let transaction = self.transaction_body();
        self.in_transaction = false;
        transaction
    }

    fn transaction_body(&mut self) -> ParseResult<Transaction> {
        let mut variables = Vec::new();
        while self.eat_word("let") {
            variables.push(self.variable()?);
            self.eat(Symbol::Semicolon);
        }
        let mut output = None;
        if self.at(Keyword::Select) {
            output = Some(self.output()?);
            self.eat(Symbol::Semicolon);
        }
        let branches = self.allowing_references(true, Self::branches)?;
        self.expect_word("COMMIT")?;
        self.expect_word("TRANSACTION")?;
        Ok(Transaction { variables, output, branches })
    }

    /// Returns whether the next token cannot belong to the current query of a transaction.
    pub(super) fn at_end_of_transaction_query(&mut self) -> bool {
        if !self.in_transaction {
            return false;
        }
        match self.peek().kind {
            TokenKind::Keyword(
                Keyword::Select | Keyword::If | Keyword::Insert | Keyword::Update | Keyword::Delete,
            ) => true,
            _ => self.nth_at_word(0, "commit") && self.nth_at_word(1, "transaction"),
        }
    }

    /// Returns whether the word after a term ends a branch of a transaction.
    pub(super) fn at_end_of_branch(&mut self) -> bool {
        self.in_transaction
            && ["else", "end", "commit"].iter().any(|word| self.nth_at_word(0, word))
    }

    pub(super) fn expect_word(&mut self, word: &'static str) -> ParseResult<()> {
        if self.eat_word(word) { Ok(()) } else { self.mismatch(word) }
    }

    /// Parses what follows `LET`.
    fn variable(&mut self) -> ParseResult<Let> {
        let name = self.identifier()?;
        self.expect(Symbol::Equal)?;
        self.expect(Symbol::OpenParen)?;
        if !self.at(Keyword::Select) {
            return self.mismatch(Keyword::Select.token_name());
        }
        let select = self.select()?;
        self.expect(Symbol::CloseParen)?;
        Ok(Let { name, select })
    }

    fn output(&mut self) -> ParseResult<TransactionOutput> {
        if self.query_continues_with(Keyword::From) {
            return self.select().map(Box::new).map(TransactionOutput::Select);
        }
        self.advance();
        self.comma_separated(Self::output_value).map(TransactionOutput::Values)
    }

    fn output_value(&mut self) -> ParseResult<OutputValue> {
        let position = self.position();
        if !self.eat(Symbol::OpenBracket) {
            return self.allowing_references(true, Self::reference).map(OutputValue::Reference);
        }
        self.expect_word("applied")?;
        self.expect(Symbol::CloseBracket)?;
        Ok(OutputValue::Applied(position))
    }

    /// Returns whether a reference is allowed and next.
    pub(super) fn at_reference(&mut self) -> bool {
        self.allows_references
            && Self::is_identifier(self.peek().kind)
            && !self.nth_at(1, Symbol::OpenParen)
            && self.function_name_length().is_err()
    }

    /// Parses `variable`, or `variable.column` with any element and field accesses.
    pub(super) fn reference(&mut self) -> ParseResult<Reference> {
        let variable = self.identifier()?;
        if !self.eat(Symbol::Dot) {
            return Ok(Reference { variable, column: None, path: Vec::new() });
        }
        let (column, path) = self.chained(Self::identifier, Self::path_step)?;
        Ok(Reference { variable, column: Some(column), path })
    }

    fn branches(&mut self) -> ParseResult<Vec<Branch>> {
        if !self.at(Keyword::If) {
            return Ok(vec![Branch { condition: None, statements: self.modifications()? }]);
        }
        let mut branches = Vec::new();
        loop {
            let mut condition = None;
            if self.eat(Keyword::If) {
                condition = Some(self.boolean_expression(
                    0,
                    |parser| {
                        parser.at_parenthesized_condition(|parser| parser.nth_at_word(0, "then"))
                    },
                    Self::simple_condition,
                )?);
                self.expect_word("THEN")?;
            }
            let is_else = condition.is_none();
            branches.push(Branch { condition, statements: self.modifications()? });
            if is_else || !self.eat_word("else") {
                break;
            }
        }
        self.expect_word("END")?;
        self.expect(Keyword::If)?;
        self.eat(Symbol::Semicolon);
        Ok(branches)
    }

    fn simple_condition(&mut self) -> ParseResult<TransactionCondition> {
        let left = self.term()?;
        if let Some(operator) = self.compare_operator() {
            return Ok(TransactionCondition::Compare { left, operator, right: self.term()? });
        }
        let Term::Reference(reference) = left else { return self.no_viable_alternative() };
        if !self.eat(Keyword::Is) {
            return self.no_viable_alternative();
        }
        let is_negated = self.eat(Keyword::Not);
        self.expect(Keyword::Null)?;
        if is_negated {
            return Ok(TransactionCondition::IsNotNull(*reference));
        }
        Ok(TransactionCondition::IsNull(*reference))
    }

    /// Returns whether a parenthesis is next that encloses a condition rather than a term. The
    /// token after the matching parenthesis decides. `at_end` recognizes what follows the clause.
    pub(super) fn at_parenthesized_condition(&mut self, at_end: fn(&mut Self) -> bool) -> bool {
        if !self.at(Symbol::OpenParen) {
            return false;
        }
        let checkpoint = self.checkpoint();
        self.advance();
        let mut depth = 1_usize;
        while depth > 0 {
            match self.advance().kind {
                TokenKind::Symbol(Symbol::OpenParen) => depth += 1,
                TokenKind::Symbol(Symbol::CloseParen) => depth -= 1,
                TokenKind::End | TokenKind::Invalid => break,
                _ => {}
            }
        }
        let is_condition = depth > 0
            || self.at(Keyword::And)
            || self.at(Keyword::Or)
            || self.at(Symbol::CloseParen)
            || at_end(self);
        self.restore(checkpoint);
        is_condition
    }
}
