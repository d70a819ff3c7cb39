//! Parses the syntax of `java.util.regex`.

use std::collections::BTreeMap;

use super::class::{CaseFolding, CharClass, is_ascii_space, is_line_terminator, is_vertical_space};
use super::property::{Property, TABLES_MAX, Tables, names_block};

/// Maximum nesting of groups and of classes. Bounds the recursion of every later step.
const NESTING_MAX: usize = 32;

/// An error is the reason why the pattern is rejected.
type Result<T> = std::result::Result<T, String>;

/// A test of the position that consumes no character.
#[derive(Debug, Clone, Copy)]
pub(super) enum Anchor {
    TextStart,
    TextEnd,
    /// The end, or before a final line terminator.
    LastLineEnd,
    LineStart,
    LineEnd,
    /// `word` is the index of the class of the characters in words.
    WordBoundary {
        word: usize,
        is_negated: bool,
    },
}

/// A part of a pattern.
#[derive(Debug)]
pub(super) enum Node {
    /// One character of the class with this index.
    Class(usize),
    Anchor(Anchor),
    Sequence(Vec<Node>),
    Alternatives(Vec<Node>),
    /// A capturing group with its number, counted from 1.
    Group(usize, Box<Node>),
    Backreference(usize, CaseFolding),
    /// Keeps the first match of the inner node, without backtracking into it.
    Atomic(Box<Node>),
    Look {
        is_behind: bool,
        is_negated: bool,
        node: Box<Node>,
    },
    Repeat {
        node: Box<Node>,
        min: usize,
        max: Option<usize>,
        is_greedy: bool,
    },
}

/// A parsed pattern.
pub(super) struct Syntax {
    pub(super) root: Node,
    pub(super) classes: Vec<CharClass>,
    pub(super) group_count: usize,
    pub(super) table_count: usize,
}

/// The inline flags in effect.
#[derive(Clone, Copy, Default)]
struct Flags(u8);

impl Flags {
    const IGNORE_CASE: u8 = 1;
    const UNICODE_CASE: u8 = 2;
    const DOT_ALL: u8 = 4;
    const MULTILINE: u8 = 8;
    const UNICODE_CLASSES: u8 = 16;
    const COMMENTS: u8 = 32;

    fn has(self, flag: u8) -> bool {
        self.0 & flag != 0
    }

    fn folding(self) -> CaseFolding {
        match (self.has(Flags::IGNORE_CASE), self.has(Flags::UNICODE_CASE)) {
            (false, _) => CaseFolding::None,
            (true, false) => CaseFolding::Ascii,
            (true, true) => CaseFolding::Unicode,
        }
    }
}

/// What an escape stands for, where both are allowed.
enum ClassItem {
    CodePoint(u32),
    Class(CharClass),
}

struct Parser<'a> {
    rest: &'a str,
    flags: Flags,
    depth: usize,
    classes: Vec<CharClass>,
    tables: Tables,
    group_count: usize,
    group_names: BTreeMap<&'a str, usize>,
}

pub(super) fn parse(pattern: &str) -> Result<Syntax> {
    let pattern = expand_quotations(pattern);
    let mut parser = Parser {
        rest: &pattern,
        flags: Flags::default(),
        depth: 0,
        classes: Vec::new(),
        tables: Tables::default(),
        group_count: 0,
        group_names: BTreeMap::new(),
    };
    let root = parser.alternatives()?;
    if !parser.rest.is_empty() {
        return Err("unmatched ')'".to_owned());
    }
    let Parser { classes, tables, group_count, .. } = parser;
    Ok(Syntax { root, classes, group_count, table_count: tables.count() })
}

/// Replaces each `\Q…\E` with an escape for each of its characters.
fn expand_quotations(pattern: &str) -> String {
    let mut expanded = String::with_capacity(pattern.len());
    let mut chars = pattern.chars().peekable();
    let mut is_quoted = false;
    while let Some(c) = chars.next() {
        let delimiter = if is_quoted { 'E' } else { 'Q' };
        if c == '\\' && chars.next_if_eq(&delimiter).is_some() {
            is_quoted = !is_quoted;
        } else if is_quoted {
            let escape = format!("\\x{{{:x}}}", u32::from(c));
            expanded.push_str(&escape);
        } else {
            expanded.push(c);
            expanded.extend(chars.next_if(|_| c == '\\'));
        }
    }
    expanded
}

impl<'a> Parser<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    /// Consumes white space and comments, if the flag `x` is set.
    fn skip_comments(&mut self) {
        if !self.flags.has(Flags::COMMENTS) {
            return;
        }
        self.rest = self.rest.trim_start_matches(is_ascii_space);
        while self.eat("#") {
            self.rest = self.rest.trim_start_matches(|c| !is_line_terminator(c));
            self.rest = self.rest.trim_start_matches(is_ascii_space);
        }
    }

    fn next_char(&mut self) -> Result<char> {
        let mut chars = self.rest.chars();
        let next = chars.next().ok_or("unexpected end")?;
        self.rest = chars.as_str();
        Ok(next)
    }

    /// Consumes and returns the text before `end`, and consumes `end`.
    fn take_until(&mut self, end: char) -> Result<&'a str> {
        let (text, rest) = self.rest.split_once(end).ok_or_else(|| format!("missing '{end}'"))?;
        self.rest = rest;
        Ok(text)
    }

    /// Consumes the next character if it is a digit in `radix` whose value `is_wanted`.
    fn digit(&mut self, radix: u32, is_wanted: impl Fn(u32) -> bool) -> Option<u32> {
        let mut chars = self.rest.chars();
        let digit = chars.next()?.to_digit(radix).filter(|digit| is_wanted(*digit))?;
        self.rest = chars.as_str();
        Some(digit)
    }

    fn nested<T>(&mut self, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth == NESTING_MAX {
            return Err(format!("more than {NESTING_MAX} levels of nesting"));
        }
        self.depth += 1;
        let result = rule(self);
        self.depth -= 1;
        result
    }

    fn class_node(&mut self, class: CharClass) -> Node {
        self.classes.push(class);
        Node::Class(self.classes.len() - 1)
    }

    fn single(&self, code_point: u32) -> CharClass {
        CharClass::Range(code_point, code_point, self.flags.folding())
    }

    fn char_node(&mut self, c: char) -> Node {
        self.class_node(self.single(u32::from(c)))
    }

    fn alternatives(&mut self) -> Result<Node> {
        let mut alternatives = vec![self.sequence()?];
        while self.eat("|") {
            alternatives.push(self.sequence()?);
        }
        Ok(Node::Alternatives(alternatives))
    }

    fn sequence(&mut self) -> Result<Node> {
        let mut nodes = Vec::new();
        self.skip_comments();
        while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
            let atom = self.atom()?;
            self.skip_comments();
            nodes.push(self.quantified(atom)?);
            self.skip_comments();
        }
        Ok(Node::Sequence(nodes))
    }

    fn quantified(&mut self, node: Node) -> Result<Node> {
        let (min, max) = if self.eat("*") {
            (0, None)
        } else if self.eat("+") {
            (1, None)
        } else if self.eat("?") {
            (0, Some(1))
        } else if self.eat("{") {
            self.bounds()?
        } else {
            return Ok(node);
        };
        self.skip_comments();
        let is_greedy = !self.eat("?");
        let repeat = Node::Repeat { node: Box::new(node), min, max, is_greedy };
        if is_greedy && self.eat("+") {
            return Ok(Node::Atomic(Box::new(repeat)));
        }
        Ok(repeat)
    }

    /// Parses the rest of `{min}`, `{min,}` or `{min,max}`.
    fn bounds(&mut self) -> Result<(usize, Option<usize>)> {
        let text = self.take_until('}')?;
        let invalid = || format!("invalid repetition {{{text:.40}}}");
        let number = |digits: &str| digits.parse::<usize>().map_err(|_| invalid());
        let (min, max) = text.split_once(',').unwrap_or((text, text));
        let min = number(min)?;
        let max = if max.is_empty() { None } else { Some(number(max)?) };
        if max.is_some_and(|max| max < min) {
            return Err(invalid());
        }
        Ok((min, max))
    }

    fn atom(&mut self) -> Result<Node> {
        let is_multiline = self.flags.has(Flags::MULTILINE);
        Ok(match self.next_char()? {
            '(' => self.nested(Self::group)?,
            '[' => {
                let class = self.nested(Self::bracketed_class)?;
                self.class_node(class)
            }
            '.' if self.flags.has(Flags::DOT_ALL) => {
                self.class_node(CharClass::Predicate(|_| true))
            }
            '.' => self.class_node(CharClass::Predicate(|c| !is_line_terminator(c))),
            '^' if is_multiline => Node::Anchor(Anchor::LineStart),
            '^' => Node::Anchor(Anchor::TextStart),
            '$' if is_multiline => Node::Anchor(Anchor::LineEnd),
            '$' => Node::Anchor(Anchor::LastLineEnd),
            '\\' => self.escape()?,
            c @ ('*' | '+' | '?' | '{') => return Err(format!("'{c}' has nothing to repeat")),
            c => self.char_node(c),
        })
    }

    /// Parses what follows `(`.
    fn group(&mut self) -> Result<Node> {
        let outer_flags = self.flags;
        let lookarounds =
            [("?=", false, false), ("?!", false, true), ("?<=", true, false), ("?<!", true, true)];
        for (prefix, is_behind, is_negated) in lookarounds {
            if self.eat(prefix) {
                let node = Box::new(self.group_body(outer_flags)?);
                return Ok(Node::Look { is_behind, is_negated, node });
            }
        }
        if self.eat("?>") {
            return Ok(Node::Atomic(Box::new(self.group_body(outer_flags)?)));
        }
        if self.eat("?<") {
            let name = self.take_until('>')?;
            let is_valid = name.starts_with(|c: char| c.is_ascii_alphabetic())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
            if !is_valid || self.group_names.insert(name, self.group_count + 1).is_some() {
                return Err(format!("invalid or repeated group name <{name:.40}>"));
            }
        } else if self.eat("?") {
            self.inline_flags()?;
            if self.eat(":") {
                return self.group_body(outer_flags);
            }
            // The flags apply to the rest of the enclosing group.
            self.next_char()?;
            return Ok(Node::Sequence(Vec::new()));
        }
        self.group_count += 1;
        let number = self.group_count;
        Ok(Node::Group(number, Box::new(self.group_body(outer_flags)?)))
    }

    fn group_body(&mut self, outer_flags: Flags) -> Result<Node> {
        let node = self.alternatives()?;
        if !self.eat(")") {
            return Err("missing ')'".to_owned());
        }
        self.flags = outer_flags;
        Ok(node)
    }

    /// Applies the flags before the next `:` or `)`.
    fn inline_flags(&mut self) -> Result<()> {
        let mut is_enabling = true;
        while !self.rest.starts_with([':', ')']) {
            let flag = match self.next_char()? {
                'i' => Flags::IGNORE_CASE,
                'u' => Flags::UNICODE_CASE,
                's' => Flags::DOT_ALL,
                'm' => Flags::MULTILINE,
                'U' => Flags::UNICODE_CLASSES | Flags::UNICODE_CASE,
                'x' => Flags::COMMENTS,
                '-' if is_enabling => {
                    is_enabling = false;
                    continue;
                }
                c => return Err(format!("unsupported flag '{c}'; use i, m, s, u, x or U")),
            };
            self.flags.0 = if is_enabling { self.flags.0 | flag } else { self.flags.0 & !flag };
        }
        Ok(())
    }

    /// Parses what follows `\` outside a class.
    fn escape(&mut self) -> Result<Node> {
        let anchors = [
            ("A", Anchor::TextStart),
            ("G", Anchor::TextStart),
            ("z", Anchor::TextEnd),
            ("Z", Anchor::LastLineEnd),
        ];
        for (letter, anchor) in anchors {
            if self.eat(letter) {
                return Ok(Node::Anchor(anchor));
            }
        }
        if self.eat("b") {
            return self.word_boundary(false);
        }
        if self.eat("B") {
            return self.word_boundary(true);
        }
        if self.eat("R") {
            let pair = Node::Sequence(vec![self.char_node('\r'), self.char_node('\n')]);
            let single = self.class_node(CharClass::Predicate(is_vertical_space));
            return Ok(Node::Alternatives(vec![pair, single]));
        }
        if self.eat("k<") {
            let name = self.take_until('>')?;
            let number = self.group_names.get(name);
            let number = number.ok_or_else(|| format!("unknown group <{name:.40}>"))?;
            return Ok(Node::Backreference(*number, self.flags.folding()));
        }
        if let Some(first_digit) = self.digit(10, |digit| digit > 0) {
            // Further digits belong to the number as long as that group exists.
            let mut number = first_digit as usize;
            let group_count = self.group_count;
            self.skip_comments();
            while let Some(digit) = self.digit(10, |d| 10 * number + d as usize <= group_count) {
                number = 10 * number + digit as usize;
                self.skip_comments();
            }
            return Ok(Node::Backreference(number, self.flags.folding()));
        }
        let class = match self.class_escape()? {
            ClassItem::CodePoint(code_point) => self.single(code_point),
            ClassItem::Class(class) => class,
        };
        Ok(self.class_node(class))
    }

    fn word_boundary(&mut self, is_negated: bool) -> Result<Node> {
        let class = if self.flags.has(Flags::UNICODE_CLASSES) {
            self.named_class("IsWord")?
        } else {
            // Unlike `\w`, this is not limited to ASCII before Java 19.
            CharClass::Predicate(|c| c.is_alphanumeric() || c == '_')
        };
        let word = self.classes.len();
        self.classes.push(class);
        Ok(Node::Anchor(Anchor::WordBoundary { word, is_negated }))
    }

    /// Parses what follows `\` if it stands for one character.
    fn class_escape(&mut self) -> Result<ClassItem> {
        let letter = self.next_char()?;
        let unicode_name = match letter.to_ascii_lowercase() {
            'd' => Some("IsDigit"),
            's' => Some("IsSpace"),
            'w' => Some("IsWord"),
            _ => None,
        };
        if let Some(name) = unicode_name
            && self.flags.has(Flags::UNICODE_CLASSES)
        {
            let class = self.named_class(name)?;
            return Ok(ClassItem::Class(class.negated_if(letter.is_ascii_uppercase())));
        }
        if let Some(class) = CharClass::of_escape(letter) {
            return Ok(ClassItem::Class(class));
        }
        Ok(ClassItem::CodePoint(match letter {
            'p' | 'P' => return Ok(ClassItem::Class(self.property()?.negated_if(letter == 'P'))),
            'a' => 0x07,
            't' => 0x09,
            'n' => 0x0a,
            'f' => 0x0c,
            'r' => 0x0d,
            'e' => 0x1b,
            'c' => u32::from(self.next_char()?) ^ 0x40,
            '0' => self.octal()?,
            'x' => self.hexadecimal_escape()?,
            'u' => self.utf16_escape()?,
            c if c.is_ascii_alphanumeric() => return Err(format!("unsupported escape \\{c}")),
            c => u32::from(c),
        }))
    }

    fn property(&mut self) -> Result<CharClass> {
        let name = if self.eat("{") {
            self.take_until('}')?.to_owned()
        } else {
            self.next_char()?.to_string()
        };
        self.named_class(&name)
    }

    fn named_class(&mut self, name: &str) -> Result<CharClass> {
        if names_block(name) {
            return Err(format!(
                "unsupported Unicode block {{{name:.40}}}; use a script or a range"
            ));
        }
        let ignores_case = self.flags.has(Flags::IGNORE_CASE);
        let is_unicode = self.flags.has(Flags::UNICODE_CLASSES);
        let class = Property::named(name, ignores_case, is_unicode)
            .and_then(|property| self.tables.class(property))
            .ok_or_else(|| format!("unsupported character property {{{name:.40}}}"))?;
        if self.tables.count() > TABLES_MAX {
            return Err(format!("more than {TABLES_MAX} different character properties"));
        }
        Ok(class)
    }

    fn octal(&mut self) -> Result<u32> {
        let mut value = self.digit(8, |_| true).ok_or("invalid octal escape")?;
        for _ in 0..2 {
            self.skip_comments();
            if let Some(digit) = self.digit(8, |digit| 8 * value + digit <= 0o377) {
                value = 8 * value + digit;
            }
        }
        Ok(value)
    }

    fn hexadecimal_digits(&mut self, count: usize) -> Result<u32> {
        let mut value = 0;
        for _ in 0..count {
            value = 16 * value + self.digit(16, |_| true).ok_or("invalid hexadecimal escape")?;
        }
        Ok(value)
    }

    fn hexadecimal_escape(&mut self) -> Result<u32> {
        if !self.eat("{") {
            return self.hexadecimal_digits(2);
        }
        let value = u32::from_str_radix(self.take_until('}')?, 16).ok();
        let value = value.filter(|value| *value <= u32::from(char::MAX));
        value.ok_or_else(|| "invalid hexadecimal escape".to_owned())
    }

    /// Parses the digits of a `\u` escape, and a second escape if they are a surrogate pair.
    fn utf16_escape(&mut self) -> Result<u32> {
        let high = self.hexadecimal_digits(4)?;
        let after_first = self.rest;
        if (0xd800..0xdc00).contains(&high) && self.eat("\\u") {
            let low = self.hexadecimal_digits(4)?;
            if (0xdc00..0xe000).contains(&low) {
                return Ok(0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00));
            }
        }
        self.rest = after_first;
        Ok(high)
    }

    /// Parses what follows `[`.
    fn bracketed_class(&mut self) -> Result<CharClass> {
        let is_negated = self.eat("^");
        let mut unions = Vec::new();
        let mut members = Vec::new();
        self.skip_comments();
        // A bracket that would close an empty class is an ordinary character.
        while (unions.is_empty() && members.is_empty()) || !self.eat("]") {
            if self.eat("[") {
                members.push(self.nested(Self::bracketed_class)?);
            } else if !self.eat_intersection() {
                members.push(self.class_member()?);
            } else if !members.is_empty() {
                unions.push(CharClass::Union(std::mem::take(&mut members)));
            }
            self.skip_comments();
        }
        if !members.is_empty() {
            unions.push(CharClass::Union(members));
        }
        Ok(CharClass::Intersection(unions).negated_if(is_negated))
    }

    /// Consumes `&&`. With the flag `x`, white space and comments may separate its two characters.
    fn eat_intersection(&mut self) -> bool {
        let start = self.rest;
        if self.eat("&") {
            self.skip_comments();
            if self.eat("&") {
                return true;
            }
        }
        self.rest = start;
        false
    }

    /// Parses a character, a range or an escape in a class.
    fn class_member(&mut self) -> Result<CharClass> {
        let first = match self.class_item()? {
            ClassItem::CodePoint(first) => first,
            ClassItem::Class(class) => return Ok(class),
        };
        self.skip_comments();
        if self.rest.starts_with("-]") || self.rest.starts_with("-[") || !self.eat("-") {
            return Ok(self.single(first));
        }
        self.skip_comments();
        match self.class_item()? {
            ClassItem::CodePoint(last) if first <= last => {
                Ok(CharClass::Range(first, last, self.flags.folding()))
            }
            _ => Err("invalid character range".to_owned()),
        }
    }

    fn class_item(&mut self) -> Result<ClassItem> {
        match self.next_char()? {
            '\\' => self.class_escape(),
            c => Ok(ClassItem::CodePoint(u32::from(c))),
        }
    }
}
