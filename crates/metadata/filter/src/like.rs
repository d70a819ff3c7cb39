//! The patterns of `LIKE`.

use helenus_storage::Result;

/// The position of the wildcards in a `LIKE` pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LikeKind {
    /// `'text'`
    Matches = 0,
    /// `'text%'`
    Prefix = 1,
    /// `'%text'`
    Suffix = 2,
    /// `'%text%'`
    Contains = 3,
    /// Anywhere. The pattern keeps them: `_` is any character, `%` is any text, and `\` escapes the
    /// next character.
    Wildcards = 4,
}

/// Tests UTF-8 text against a pattern of [`LikeKind::Wildcards`], and passes the cost to `charge`.
///
/// A mismatch resumes at the last `%`, so the time is at most the product of the lengths.
pub fn matches_wildcards<E>(
    mut pattern: &[u8],
    mut text: &[u8],
    charge: impl Fn(usize) -> Result<(), E>,
) -> Result<bool, E> {
    const STEP_COST: usize = 4;
    const STEPS_PER_CHARGE: usize = 64;
    fn skip_character(text: &[u8]) -> &[u8] {
        let continuations = text.iter().skip(1).take_while(|byte| **byte & 0xc0 == 0x80).count();
        text.get(1 + continuations..).unwrap_or_default()
    }
    let mut resume = None;
    let mut steps = 0_usize;
    loop {
        if steps.is_multiple_of(STEPS_PER_CHARGE) {
            charge(STEP_COST * STEPS_PER_CHARGE)?;
        }
        steps += 1;
        (pattern, text) = match (pattern, text) {
            ([b'%'], _) | ([], []) => return Ok(true),
            ([b'%', rest @ ..], _) => *resume.insert((rest, text)),
            (_, []) => return Ok(false),
            ([b'_', rest @ ..], _) => (rest, skip_character(text)),
            ([b'\\', wanted, rest @ ..], [byte, text @ ..]) if wanted == byte => (rest, text),
            ([wanted, rest @ ..], [byte, text @ ..])
                if wanted == byte && (*wanted != b'\\' || rest.is_empty()) =>
            {
                (rest, text)
            }
            _ => match resume {
                Some((pattern, text)) => *resume.insert((pattern, skip_character(text))),
                None => return Ok(false),
            },
        };
    }
}

#[cfg(test)]
mod tests {
    use super::matches_wildcards;

    fn matches_by_definition(pattern: &[char], text: &[char]) -> bool {
        let rest = |pattern| !text.is_empty() && matches_by_definition(pattern, &text[1..]);
        match pattern {
            [] => text.is_empty(),
            ['%', tail @ ..] => matches_by_definition(tail, text) || rest(pattern),
            ['_', tail @ ..] => rest(tail),
            ['\\', wanted, tail @ ..] | [wanted, tail @ ..] => {
                text.first() == Some(wanted) && rest(tail)
            }
        }
    }

    fn strings(length_max: u32) -> impl Iterator<Item = Vec<char>> {
        const ALPHABET: [char; 5] = ['a', 'é', '%', '_', '\\'];
        (0..=length_max).flat_map(|length| {
            (0..5_usize.pow(length)).map(move |number| {
                (0..length).map(|digit| ALPHABET[number / 5_usize.pow(digit) % 5]).collect()
            })
        })
    }

    #[test]
    fn wildcards_match_by_their_definition() {
        for pattern in strings(4) {
            for text in strings(3) {
                let (encoded, value) = (String::from_iter(&pattern), String::from_iter(&text));
                assert_eq!(
                    matches_wildcards::<()>(encoded.as_bytes(), value.as_bytes(), |_| Ok(())),
                    Ok(matches_by_definition(&pattern, &text)),
                    "{value} LIKE {encoded}"
                );
            }
        }
    }
}
