//! Parses the syntax of `java.util.regex`.

use std::collections::BTreeMap;

use super::class::{CaseFolding, CharClass, is_line_terminator, is_vertical_space};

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
    WordBoundary,
    NoWordBoundary,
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
}

/// The inline flags in effect.
#[derive(Clone, Copy, Default)]
struct Flags(u8);

impl Flags {
    const IGNORE_CASE: u8 = 1;
    const UNICODE_CASE: u8 = 2;
    const DOT_ALL: u8 = 4;
    const MULTILINE: u8 = 8;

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
        group_count: 0,
        group_names: BTreeMap::new(),
    };
    let root = parser.alternatives()?;
    if !parser.rest.is_empty() {
        return Err("unmatched ')'".to_owned());
    }
    Ok(Syntax { root, classes: parser.classes, group_count: parser.group_count })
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
        while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
            let atom = self.atom()?;
            nodes.push(self.quantified(atom)?);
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
                '-' if is_enabling => {
                    is_enabling = false;
                    continue;
                }
                c => return Err(format!("unsupported flag '{c}'; the flags are i, m, s and u")),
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
            ("b", Anchor::WordBoundary),
            ("B", Anchor::NoWordBoundary),
        ];
        for (letter, anchor) in anchors {
            if self.eat(letter) {
                return Ok(Node::Anchor(anchor));
            }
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
            while let Some(digit) = self.digit(10, |d| 10 * number + d as usize <= group_count) {
                number = 10 * number + digit as usize;
            }
            return Ok(Node::Backreference(number, self.flags.folding()));
        }
        let class = match self.class_escape()? {
            ClassItem::CodePoint(code_point) => self.single(code_point),
            ClassItem::Class(class) => class,
        };
        Ok(self.class_node(class))
    }

    /// Parses what follows `\` if it stands for one character.
    fn class_escape(&mut self) -> Result<ClassItem> {
        let letter = self.next_char()?;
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
        CharClass::of_property(&name, self.flags.folding())
            .ok_or_else(|| format!("unsupported character property {{{name:.40}}}"))
    }

    fn octal(&mut self) -> Result<u32> {
        let mut value = self.digit(8, |_| true).ok_or("invalid octal escape")?;
        for _ in 0..2 {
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
        // A bracket that would close an empty class is an ordinary character.
        while (unions.is_empty() && members.is_empty()) || !self.eat("]") {
            if self.eat("[") {
                members.push(self.nested(Self::bracketed_class)?);
            } else if !self.eat("&&") {
                members.push(self.class_member()?);
            } else if !members.is_empty() {
                unions.push(CharClass::Union(std::mem::take(&mut members)));
            }
        }
        if !members.is_empty() {
            unions.push(CharClass::Union(members));
        }
        Ok(CharClass::Intersection(unions).negated_if(is_negated))
    }

    /// Parses a character, a range or an escape in a class.
    fn class_member(&mut self) -> Result<CharClass> {
        let first = match self.class_item()? {
            ClassItem::CodePoint(first) => first,
            ClassItem::Class(class) => return Ok(class),
        };
        if self.rest.starts_with("-]") || self.rest.starts_with("-[") || !self.eat("-") {
            return Ok(self.single(first));
        }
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
