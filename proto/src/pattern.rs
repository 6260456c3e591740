//! Compiles the regular expressions in tasks. Validation and execution both use this module, so
//! they treat an expression the same way.

use regex::bytes::{Regex, RegexBuilder};

/// Memory limit for a compiled regular expression. The limit is needed because a short pattern can
/// compile to a very large program.
const COMPILED_BYTES_MAX: usize = 1024 * 1024;

/// Memory limit for a parameter's compiled pattern. The leader compiles such a pattern when a run
/// starts.
const VALUE_COMPILED_BYTES_MAX: usize = 128 * 1024;

/// Maximum nesting depth of groups and repetitions. The regex compiler is recursive, and the
/// library's default limit would overflow the stack in a debug build.
const NESTING_MAX: u32 = 32;

/// Compiles an expression. Matching takes time in proportion to the searched text and to the size
/// of the compiled expression.
///
/// # Errors
/// Fails if the expression is invalid or too large. The error describes the problem, and what would
/// be accepted.
pub fn compile_pattern(text: &str) -> Result<Regex, String> {
    compile(text, text, COMPILED_BYTES_MAX)
}

/// Compiles an expression that must match a whole value. Classes such as `\d` match only ASCII,
/// unless the expression begins with `(?u)`.
pub(crate) fn compile_value_pattern(text: &str) -> Result<Regex, String> {
    // First compile the expression without the surrounding group. This rejects input such as
    // `a)|(b`, which would break out of the group and its anchors.
    compile(text, &format!("(?-u){text}"), VALUE_COMPILED_BYTES_MAX)?;
    compile(text, &format!(r"\A(?-u:{text})\z"), VALUE_COMPILED_BYTES_MAX)
}

/// Compiles `expression`. An error shows the `text` that the user wrote.
fn compile(text: &str, expression: &str, bytes_max: usize) -> Result<Regex, String> {
    let compiled = RegexBuilder::new(expression)
        .nest_limit(NESTING_MAX)
        .size_limit(bytes_max)
        .dfa_size_limit(bytes_max)
        .build();

    compiled.map_err(|error| {
        // Keep only the last line of the library's error, which names the problem. The lines before
        // it just point to the position.
        let full_message = error.to_string();
        let last_line = full_message.lines().last().unwrap_or_default();
        let cause = last_line.trim_start_matches("error: ");
        format!("{text:?} is not a regular expression: {cause}; expected for example ok|done")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regexes_match_bytes_and_oversized_ones_are_rejected() {
        let ok = compile_pattern("(?i)status: *ok").expect("compiles");
        assert!(ok.is_match(b"\xff Status:  OK"));
        assert!(!ok.is_match(b"status: bad"));
        let nested = format!("{}a{}", "(".repeat(33), ")".repeat(33));
        for bad in ["(", "a{1000}{1000}", "[z-a]", &nested] {
            let problem = compile_pattern(bad).expect_err(bad);
            assert!(
                problem.contains(bad) && problem.contains("ok|done") && !problem.contains('\n'),
                "{problem}"
            );
        }
    }
}
