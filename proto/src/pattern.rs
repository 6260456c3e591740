//! Regular expressions in tasks. The code that accepts them and the code that uses them compile them the same way.

use regex::bytes::{Regex, RegexBuilder};

/// Memory limit of a compiled expression, because a short pattern can compile to a very large program.
const COMPILED_BYTES_MAX: usize = 1024 * 1024;
/// The same for the pattern of a parameter, which the leader compiles at the start of a run.
const VALUE_COMPILED_BYTES_MAX: usize = 128 * 1024;
/// Depth of groups and repetitions. The compiler recurses, and the library's own limit needs more stack than a thread has in a debug build.
const NESTING_MAX: u32 = 32;

/// Compiles an expression. Matching takes time in proportion to the searched text and to the size of the compiled expression.
///
/// # Errors
/// Describes the problem, and what would be accepted.
pub fn compile_pattern(text: &str) -> Result<Regex, String> {
    compile(text, text, COMPILED_BYTES_MAX)
}

/// Compiles an expression that matches whole values. Classes such as `\d` are those of ASCII, unless it begins with `(?u)`.
pub(crate) fn compile_value_pattern(text: &str) -> Result<Regex, String> {
    // Alone first: `a)|(b` would escape from the anchors.
    compile(text, &format!("(?-u){text}"), VALUE_COMPILED_BYTES_MAX)?;
    compile(text, &format!(r"\A(?-u:{text})\z"), VALUE_COMPILED_BYTES_MAX)
}

/// Compiles `expression`. An error shows the `text` that the user wrote.
fn compile(text: &str, expression: &str, bytes_max: usize) -> Result<Regex, String> {
    let compiled =
        RegexBuilder::new(expression).nest_limit(NESTING_MAX).size_limit(bytes_max).dfa_size_limit(bytes_max).build();
    compiled.map_err(|error| {
        // The library draws a picture over several lines; its last one says what is wrong.
        let whole = error.to_string();
        let last = whole.lines().last().unwrap_or_default().trim_start_matches("error: ");
        format!("{text:?} is not a regular expression: {last}; expected for example ok|done")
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
            assert!(problem.contains(bad) && problem.contains("ok|done") && !problem.contains('\n'), "{problem}");
        }
    }
}
