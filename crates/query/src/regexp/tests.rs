//! The bounds on patterns and matches. The conformance cases compare the results with Java's.

use helenus_platform::meter::Meter;

use super::Regexp;

fn matches(pattern: &str, text: &str) -> Option<bool> {
    let meter = Meter::unlimited();
    Regexp::new(pattern, &meter).unwrap().matches(text, &meter).unwrap()
}

#[test]
fn exponential_backtracking_stops_within_the_anticipated_cost() {
    let text = "a".repeat(100);
    let regexp = Regexp::new("(a+)+b", &Meter::unlimited()).unwrap();
    let meter = Meter::unlimited();
    assert_eq!(regexp.matches(&text, &meter).unwrap(), None);
    assert!(meter.cost() < 2 * regexp.cost_max(text.len()), "{}", meter.cost());
}

#[test]
fn long_text_needs_no_recursion() {
    let text = "ab".repeat(50_000);
    assert_eq!(matches("(a|b)*", &text), Some(true));
    assert_eq!(matches("(?:ab)*c", &text), Some(false));
}

#[test]
fn oversized_patterns_are_rejected() {
    for pattern in [
        "(".repeat(10_000),
        "[".repeat(10_000),
        "((a{1000}){1000}){1000}".to_owned(),
        "(?:){4000000000}".to_owned(),
    ] {
        assert!(Regexp::new(&pattern, &Meter::unlimited()).is_err(), "{pattern:.40}");
    }
}
