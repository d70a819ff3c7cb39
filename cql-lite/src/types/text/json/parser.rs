//! An RFC 8259 JSON parser with limits on nesting depth and value count.

use super::Json;
use crate::types::error::{Result, ValueError};

/// Maximum nesting depth of arrays and objects.
pub const DEPTH_MAX: usize = 200;

/// Maximum number of values in a document, excluding keys. Bounds the memory used.
pub const VALUES_MAX: usize = 1 << 19;

/// Maximum length of the input quoted in an error.
const QUOTED_CHARS_MAX: usize = 200;

/// Parses `text` as exactly one JSON value.
pub fn parse_json(text: &str) -> Result<Json> {
    let mut parser = Parser { text, offset: 0, values: 0 };
    let value = parser.value(0)?;
    parser.skip_whitespace();
    if parser.offset < text.len() {
        return Err(parser.error("trailing characters"));
    }
    Ok(value)
}

struct Parser<'a> {
    text: &'a str,
    offset: usize,
    values: usize,
}

impl<'a> Parser<'a> {
    fn error(&self, reason: &str) -> ValueError {
        let limit = self.text.char_indices().nth(QUOTED_CHARS_MAX).map(|(offset, _)| offset);
        let quoted = match limit {
            Some(offset) => format!("{}…", self.text.get(..offset).unwrap_or_default()),
            None => self.text.to_owned(),
        };
        let offset = self.offset;
        ValueError::invalid(format!(
            "Could not decode JSON string '{quoted}': {reason} at byte {offset}"
        ))
    }

    fn rest(&self) -> &'a str {
        self.text.get(self.offset..).unwrap_or_default()
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset).copied()
    }

    fn skip_whitespace(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.offset += 1;
        }
    }

    fn consume(&mut self, token: &str) -> bool {
        let matched = self.rest().starts_with(token);
        if matched {
            self.offset += token.len();
        }
        matched
    }

    fn value(&mut self, depth: usize) -> Result<Json> {
        if depth > DEPTH_MAX {
            return Err(self.error("nesting is too deep"));
        }
        self.values += 1;
        if self.values > VALUES_MAX {
            return Err(self.error(&format!("more than {VALUES_MAX} values")));
        }
        self.skip_whitespace();
        match self.peek() {
            Some(b'{') => self.object(depth),
            Some(b'[') => self.array(depth),
            Some(b'"') => self.string().map(Json::String),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ if self.consume("true") => Ok(Json::Boolean(true)),
            _ if self.consume("false") => Ok(Json::Boolean(false)),
            _ if self.consume("null") => Ok(Json::Null),
            _ => Err(self.error("expected a value")),
        }
    }

    fn array(&mut self, depth: usize) -> Result<Json> {
        self.offset += 1;
        let mut elements = Vec::new();
        self.skip_whitespace();
        if self.consume("]") {
            return Ok(Json::Array(elements));
        }
        loop {
            elements.push(self.value(depth + 1)?);
            self.skip_whitespace();
            if self.consume("]") {
                return Ok(Json::Array(elements));
            }
            if !self.consume(",") {
                return Err(self.error("expected ',' or ']'"));
            }
        }
    }

    fn object(&mut self, depth: usize) -> Result<Json> {
        self.offset += 1;
        let mut entries = Vec::new();
        self.skip_whitespace();
        if self.consume("}") {
            return Ok(Json::Object(entries));
        }
        loop {
            self.skip_whitespace();
            if self.peek() != Some(b'"') {
                return Err(self.error("expected a quoted key"));
            }
            let key = self.string()?;
            self.skip_whitespace();
            if !self.consume(":") {
                return Err(self.error("expected ':'"));
            }
            entries.push((key, self.value(depth + 1)?));
            self.skip_whitespace();
            if self.consume("}") {
                return Ok(Json::Object(entries));
            }
            if !self.consume(",") {
                return Err(self.error("expected ',' or '}'"));
            }
        }
    }

    fn number(&mut self) -> Result<Json> {
        let start = self.offset;
        self.consume("-");
        if !self.consume("0") {
            self.digits()?;
        }
        if self.consume(".") {
            self.digits()?;
        }
        if self.consume("e") || self.consume("E") {
            let _sign = self.consume("+") || self.consume("-");
            self.digits()?;
        }
        let text = self.text.get(start..self.offset).unwrap_or_default();
        Ok(Json::Number(text.to_owned()))
    }

    fn digits(&mut self) -> Result<()> {
        let length = self.rest().bytes().take_while(u8::is_ascii_digit).count();
        self.offset += length;
        if length == 0 { Err(self.error("expected a digit")) } else { Ok(()) }
    }

    fn string(&mut self) -> Result<String> {
        self.offset += 1;
        let mut out = String::new();
        loop {
            let rest = self.rest();
            let plain = rest.find(|c: char| c == '"' || c == '\\' || c < ' ').unwrap_or(rest.len());
            out.push_str(rest.get(..plain).unwrap_or_default());
            self.offset += plain;
            match self.peek() {
                Some(b'"') => {
                    self.offset += 1;
                    return Ok(out);
                }
                Some(b'\\') => out.push(self.escape()?),
                Some(_) => return Err(self.error("unescaped control character")),
                None => return Err(self.error("unterminated string")),
            }
        }
    }

    fn escape(&mut self) -> Result<char> {
        self.offset += 1;
        let escaped = self.peek();
        self.offset += 1;
        Ok(match escaped {
            Some(plain @ (b'"' | b'\\' | b'/')) => char::from(plain),
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(b'u') => self.unicode()?,
            _ => {
                self.offset -= 1;
                return Err(self.error("invalid escape sequence"));
            }
        })
    }

    /// Parses the digits after `\u`, including the second half of a surrogate pair.
    fn unicode(&mut self) -> Result<char> {
        let first = self.hex4()?;
        let code = match first {
            0xd800..0xdc00 if self.consume("\\u") => match self.hex4()? {
                second @ 0xdc00..0xe000 => 0x1_0000 + ((first - 0xd800) << 10) + (second - 0xdc00),
                _ => return Err(self.error("unpaired surrogate")),
            },
            other => other,
        };
        char::from_u32(code).ok_or_else(|| self.error("unpaired surrogate"))
    }

    fn hex4(&mut self) -> Result<u32> {
        let digits = self.rest().get(..4).filter(|d| d.bytes().all(|b| b.is_ascii_hexdigit()));
        let code = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok());
        let code = code.ok_or_else(|| self.error("expected four hexadecimal digits"))?;
        self.offset += 4;
        Ok(code)
    }
}
