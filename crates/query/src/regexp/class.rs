//! Sets of characters.

use unicode_normalization::char::is_combining_mark;

/// How letters of different case compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CaseFolding {
    None,
    /// `(?i)`
    Ascii,
    /// `(?iu)`
    Unicode,
}

impl CaseFolding {
    /// Returns the characters that are equivalent to `c`, possibly with repetitions.
    pub(super) fn variants(self, c: char) -> [char; 3] {
        match self {
            CaseFolding::None => [c; 3],
            CaseFolding::Ascii => [c, c.to_ascii_lowercase(), c.to_ascii_uppercase()],
            CaseFolding::Unicode => {
                [c, single(c.to_lowercase()).unwrap_or(c), single(c.to_uppercase()).unwrap_or(c)]
            }
        }
    }
}

fn single(mut chars: impl ExactSizeIterator<Item = char>) -> Option<char> {
    if chars.len() == 1 { chars.next() } else { None }
}

/// A set of characters.
#[derive(Debug, Clone)]
pub(super) enum CharClass {
    /// An inclusive range of code points.
    Range(u32, u32, CaseFolding),
    Predicate(fn(char) -> bool),
    Union(Vec<CharClass>),
    Intersection(Vec<CharClass>),
    Not(Box<CharClass>),
}

impl CharClass {
    /// Returns whether the set contains `c`, and adds the work that it took to `steps`.
    pub(super) fn contains(&self, c: char, steps: &mut usize) -> bool {
        *steps += 1;
        match self {
            CharClass::Range(first, last, folding) => {
                let is_in_range = |variant: &char| (*first..=*last).contains(&u32::from(*variant));
                folding.variants(c).iter().any(is_in_range)
            }
            CharClass::Predicate(predicate) => predicate(c),
            CharClass::Union(classes) => classes.iter().any(|class| class.contains(c, steps)),
            CharClass::Intersection(classes) => {
                classes.iter().all(|class| class.contains(c, steps))
            }
            CharClass::Not(class) => !class.contains(c, steps),
        }
    }

    pub(super) fn negated_if(self, is_negated: bool) -> CharClass {
        if is_negated { CharClass::Not(Box::new(self)) } else { self }
    }

    /// Returns the class of an escape such as `\d` or `\W`.
    pub(super) fn of_escape(letter: char) -> Option<CharClass> {
        let predicate: fn(char) -> bool = match letter.to_ascii_lowercase() {
            'd' => |c| c.is_ascii_digit(),
            'w' => |c| c.is_ascii_alphanumeric() || c == '_',
            's' => is_ascii_space,
            'h' => |c| (c.is_whitespace() && !is_vertical_space(c)) || c == '\u{180e}',
            'v' => is_vertical_space,
            _ => return None,
        };
        Some(CharClass::Predicate(predicate).negated_if(letter.is_ascii_uppercase()))
    }

    /// Returns the class `\p{name}`, if it is supported.
    pub(super) fn of_property(name: &str, folding: CaseFolding) -> Option<CharClass> {
        let ignores_case = folding != CaseFolding::None;
        let predicate: fn(char) -> bool = match name {
            "Lower" | "Upper" if ignores_case => |c| c.is_ascii_alphabetic(),
            "Lower" => |c| c.is_ascii_lowercase(),
            "Upper" => |c| c.is_ascii_uppercase(),
            "ASCII" => |c| c.is_ascii(),
            "Alpha" => |c| c.is_ascii_alphabetic(),
            "Digit" => |c| c.is_ascii_digit(),
            "Alnum" => |c| c.is_ascii_alphanumeric(),
            "Punct" => |c| c.is_ascii_punctuation(),
            "Graph" => |c| c.is_ascii_graphic(),
            "Print" => |c| c.is_ascii_graphic() || c == ' ',
            "Blank" => |c| c == ' ' || c == '\t',
            "Cntrl" => |c| c.is_ascii_control(),
            "XDigit" => |c| c.is_ascii_hexdigit(),
            "Space" => is_ascii_space,
            "L" | "IsL" | "IsLetter" => is_letter,
            "Lu" | "IsLu" | "Ll" | "IsLl" if ignores_case => {
                |c| is_uppercase_letter(c) || is_lowercase_letter(c)
            }
            "Lu" | "IsLu" => is_uppercase_letter,
            "Ll" | "IsLl" => is_lowercase_letter,
            "M" | "IsM" => is_combining_mark,
            "N" | "IsN" => char::is_numeric,
            "Cc" | "IsCc" | "IsControl" => char::is_control,
            "IsAlphabetic" => char::is_alphabetic,
            "IsWhite_Space" | "IsWhiteSpace" => char::is_whitespace,
            _ => return None,
        };
        Some(CharClass::Predicate(predicate))
    }
}

pub(super) fn is_line_terminator(c: char) -> bool {
    matches!(c, '\n' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

pub(super) fn is_vertical_space(c: char) -> bool {
    is_line_terminator(c) || matches!(c, '\u{b}' | '\u{c}')
}

fn is_ascii_space(c: char) -> bool {
    matches!(c, ' ' | '\t'..='\r')
}

/// Unicode's Alphabetic property also covers some marks, numerals and enclosed letters.
fn is_letter(c: char) -> bool {
    let is_enclosed = matches!(c, '\u{24b6}'..='\u{24e9}' | '\u{1f130}'..='\u{1f189}');
    c.is_alphabetic() && !is_combining_mark(c) && !c.is_numeric() && !is_enclosed
}

fn is_uppercase_letter(c: char) -> bool {
    c.is_uppercase() && is_letter(c)
}

/// Unicode's Lowercase property also covers superscript and subscript letters.
fn is_lowercase_letter(c: char) -> bool {
    let is_raised_or_lowered = matches!(
        c,
        '\u{aa}'
            | '\u{ba}'
            | '\u{2b0}'..='\u{2e4}'
            | '\u{37a}'
            | '\u{1d2c}'..='\u{1d6a}'
            | '\u{1d78}'
            | '\u{1d9b}'..='\u{1dbf}'
            | '\u{2071}'..='\u{209c}'
    );
    c.is_lowercase() && is_letter(c) && !is_raised_or_lowered
}
