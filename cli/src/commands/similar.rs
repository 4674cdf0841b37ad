//! Finds the name that a user may have meant, when a command creates something under a new one.

/// Names that differ by more than this many edits are unrelated.
const EDITS_MAX: usize = 2;
/// Each edit needs this many characters of the name, because most short names are alike.
const CHARS_PER_EDIT: usize = 4;

/// The existing name that is closest to `name`, if one looks like the same word. Names that differ
/// only in their digits, such as `orders/41` and `orders/42`, are a series, and no typing error.
pub(crate) fn closest(name: &str, existing: impl IntoIterator<Item = String>) -> Option<String> {
    let wanted = normalized(name);
    let edits_max = EDITS_MAX.min(wanted.chars().count() / CHARS_PER_EDIT);
    let mut best: Option<(usize, String)> = None;
    for other in existing {
        if without_digits(&other) == without_digits(name) {
            continue;
        }
        let edits = strsim::osa_distance(&wanted, &normalized(&other));
        if edits <= edits_max && best.as_ref().is_none_or(|(fewest, _)| edits < *fewest) {
            best = Some((edits, other));
        }
    }
    best.map(|(_, other)| other)
}

/// The name in lower case, with one separator for all.
fn normalized(name: &str) -> String {
    name.to_lowercase().replace(['.', '_', '-'], "/")
}

fn without_digits(name: &str) -> String {
    name.replace(|letter: char| letter.is_ascii_digit(), "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_likely_typing_error_has_a_closest_name() {
        let existing = || ["a", "billing", "orders/41", "shop/orders"].map(str::to_owned);
        assert_eq!(closest("biling", existing()).unwrap(), "billing");
        assert_eq!(closest("Shop.orders", existing()).unwrap(), "shop/orders");
        for name in ["b", "billing", "mailing-list", "orders/42"] {
            assert_eq!(closest(name, existing()), None, "{name}");
        }
    }
}
