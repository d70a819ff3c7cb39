//! Spelling suggestions for unknown names.

/// Returns the case-insensitive edit distance, counting an adjacent transposition as one edit.
pub fn distance(a: &str, b: &str) -> usize {
    let a: Vec<char> = a.chars().flat_map(char::to_lowercase).collect();
    let b: Vec<char> = b.chars().flat_map(char::to_lowercase).collect();
    let mut two_rows_back: Vec<usize> = Vec::new();
    let mut previous_row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.iter().enumerate() {
        let mut row = vec![i + 1];
        for (j, y) in b.iter().enumerate() {
            let at =
                |row: &[usize], index: usize| row.get(index).copied().unwrap_or(usize::MAX / 2);
            let mut best = (at(&previous_row, j) + usize::from(x != y))
                .min(at(&previous_row, j + 1) + 1)
                .min(at(&row, j) + 1);
            let is_transposition =
                i > 0 && j > 0 && a.get(i - 1) == Some(y) && b.get(j - 1) == Some(x);
            if is_transposition {
                best = best.min(at(&two_rows_back, j - 1) + 1);
            }
            row.push(best);
        }
        two_rows_back = std::mem::replace(&mut previous_row, row);
    }
    previous_row.last().copied().unwrap_or(0)
}

/// Returns the candidate closest to `name`, if it is close enough to be a likely typo.
pub fn nearest<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let length = name.chars().count();
    let max_distance = if length <= 2 { 1 } else { (length / 3).clamp(1, 3) };
    let matches = candidates.filter(|candidate| *candidate != name);
    let matches = matches.map(|candidate| (distance(name, candidate), candidate));
    matches
        .filter(|(distance, candidate)| {
            *distance <= max_distance && *distance < candidate.chars().count()
        })
        .min()
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_close_matches() {
        assert_eq!(distance("kitten", "sitting"), 3);
        assert_eq!(distance("FORM", "from"), 1);
        let tables = ["users", "orders", "user_events"];
        assert_eq!(nearest("usres", tables.into_iter()), Some("users"));
        assert_eq!(nearest("oders", tables.into_iter()), Some("orders"));
        assert_eq!(nearest("zebra", tables.into_iter()), None);
        assert_eq!(nearest("x", ["y"].into_iter()), None);
    }
}
