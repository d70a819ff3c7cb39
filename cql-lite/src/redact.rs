//! Removal of passwords from statement text that is logged, traced or stored.

use std::borrow::Cow;

use crate::lexer::{Keyword, Lexer, Symbol, Token, TokenKind};
use crate::parser::parse_statements;

const MASK: &str = "*******";

/// Replaces the passwords and password hashes in one or more statements with asterisks.
///
/// Returns [`Cow::Borrowed`] if and only if nothing was replaced. If `text` is malformed, the
/// extent of a password is unknown, so everything after the role name and the keywords that follow
/// it is replaced. That also covers cqlsh's `LOGIN` command. Values of table columns are kept, even
/// if the column is named `password`.
///
/// ```
/// let text = "ALTER ROLE app WITH PASSWORD = 'secret' AND LOGIN = true";
/// let redacted = "ALTER ROLE app WITH PASSWORD = '*******' AND LOGIN = true";
/// assert_eq!(cql_lite::redact_passwords(text), redacted);
/// ```
pub fn redact_passwords(text: &str) -> Cow<'_, str> {
    let mut lexer = Lexer::new(text);
    let mut redacted = String::new();
    let mut copied_bytes = 0;
    let mut is_well_formed = false;
    let mut in_role_statement = false;
    // The kinds of the two preceding tokens, latest first.
    let mut previous = [TokenKind::from(Symbol::Semicolon); 2];
    // A variable of a transaction may be named `user` or `role`.
    let mut follows_let = false;
    loop {
        let offset = lexer.offset();
        let Ok(token) = lexer.next_token() else {
            let mut words = text.as_bytes().get(offset..).unwrap_or_default().windows(8);
            let has_password = words.any(|word| word.eq_ignore_ascii_case(b"password"));
            return if has_password { mask_from(text, offset) } else { Cow::Borrowed(text) };
        };
        if !follows_let && introduces_credentials(previous, token.kind) {
            if !is_well_formed && parse_statements(text).is_err() {
                return mask_from(text, end_of_safe_prefix(lexer, token));
            }
            (is_well_formed, in_role_statement) = (true, true);
        }
        let password = TokenKind::from(Keyword::Password);
        let follows_password =
            previous[0] == password || previous == [Symbol::Equal.into(), password];
        match token.kind {
            TokenKind::End if copied_bytes == 0 => return Cow::Borrowed(text),
            TokenKind::End => {
                return Cow::Owned(redacted + text.get(copied_bytes..).unwrap_or_default());
            }
            TokenKind::Symbol(Symbol::Semicolon) => in_role_statement = false,
            TokenKind::String if in_role_statement && follows_password => {
                let unchanged = text.get(copied_bytes..token.start).unwrap_or_default();
                redacted.extend([unchanged, "'", MASK, "'"]);
                copied_bytes = token.end;
            }
            _ => {}
        }
        follows_let = token.source(text).eq_ignore_ascii_case("let");
        previous = [token.kind, previous[0]];
    }
}

/// Returns whether a password may follow the token, allowing for one misspelled keyword.
fn introduces_credentials(previous: [TokenKind; 2], kind: TokenKind) -> bool {
    use TokenKind::{Identifier, Keyword as Word};
    const START: TokenKind = TokenKind::Symbol(Symbol::Semicolon);
    matches!(
        (previous, kind),
        (
            [Word(Keyword::Create | Keyword::Alter), _] | [Identifier, START],
            Word(Keyword::Role | Keyword::User)
        ) | ([Word(Keyword::Create | Keyword::Alter), START], Identifier)
            | ([Word(Keyword::With | Keyword::Hashed), _], Word(Keyword::Password))
            | ([START, _], Word(Keyword::Login))
    )
}

/// Returns the end of the role name and the keywords that follow `introducer`, up to `PASSWORD`.
fn end_of_safe_prefix(mut lexer: Lexer<'_>, introducer: Token) -> usize {
    let text = lexer.input();
    // `CREATE TABEL …` is only suspect if it also has the password keyword.
    if introducer.kind == TokenKind::Identifier
        && !text.as_bytes().windows(8).any(|word| word.eq_ignore_ascii_case(b"password"))
    {
        return text.len();
    }
    let mut last = introducer;
    let mut has_name = false;
    while last.kind != Keyword::Password.into()
        && let Ok(token) = lexer.next_token()
    {
        match token.kind {
            TokenKind::End => return text.len(),
            TokenKind::Keyword(Keyword::If | Keyword::Not | Keyword::Exists | Keyword::Hashed) => {}
            TokenKind::Keyword(Keyword::With | Keyword::Password) => has_name = true,
            _ if has_name => break,
            _ => has_name = true,
        }
        last = token;
    }
    last.end
}

fn mask_from(text: &str, offset: usize) -> Cow<'_, str> {
    match text.split_at_checked(offset) {
        Some((_, rest)) if rest.trim_matches([' ', ';', '\n']).is_empty() => Cow::Borrowed(text),
        split => Cow::Owned(format!("{} {MASK}", split.unwrap_or_default().0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passwords_are_replaced_in_valid_statements() {
        let script = "CREATE USER 'u' WITH PASSWORD $$a;b$$ SUPERUSER; \
                      UPDATE user SET password = 'kept' WHERE k = 1; \
                      alter role r with login = true and hashed password='it''s'";
        assert_eq!(
            redact_passwords(script),
            "CREATE USER 'u' WITH PASSWORD '*******' SUPERUSER; \
             UPDATE user SET password = 'kept' WHERE k = 1; \
             alter role r with login = true and hashed password='*******'"
        );
    }

    #[test]
    fn malformed_statements_lose_everything_after_the_role_name() {
        for text in [
            "CREATE ROLE r WITH PASSWORD 'secret'",
            "CREATE ROLE r WITH PASSWORD = secret",
            "CREATE ROLE r WITH PASSWORD = \"secret\"",
            "CREATE ROLE r WITH PASSWORD = 'secret",
            "CREATE ROLE r WITH PASSWORD = 'it's;secret'",
            "CREATE ROLE r WITH PASSWORD = \u{2018}secret\u{2019}",
            "CREATE ROLE IF NOT EXISTS r WITH PASWORD = 'secret'",
            "create user u withpassword 'secret'",
            "CRATE ROLE r WITH LOGIN = true AND PASSWORD = 'secret'",
            "CREATE ROEL r WITH LOGIN = true AND PASSWORD = 'secret'",
            "BEGIN BATCH ALTER USER u WITH PASSWORD 'secret' APPLY BATCH",
            "\u{feff}ALTER USER u WITH PASSWORD 'secret'",
            "USE ks; login u secret",
        ] {
            let redacted = redact_passwords(text);
            assert!(!redacted.contains("secret") && redacted.ends_with(MASK), "{redacted}");
        }
        assert_eq!(
            redact_passwords("ALTER ROLE r WITH PASSWORD 'secret'"),
            "ALTER ROLE r WITH PASSWORD *******"
        );
    }

    #[test]
    fn other_statements_are_borrowed() {
        for text in [
            "SELECT user, password FORM t WHERE role = 'a' AND password = 'b'",
            "CREATE TABLE t (user text PRIMARY KEY, password text)",
            "CREATE TABEL t (k int)",
            "CREATE ROLE r WITH LOGIN = true",
            "LOGIN u;",
            "BEGIN TRANSACTION LET a = (SELECT * FROM t); LET user = (SELECT * FORM t);",
            "SELECT 'never closed",
        ] {
            assert!(matches!(redact_passwords(text), Cow::Borrowed(_)), "{text}");
        }
    }
}
