//! Creates new inputs by mutation.

/// SplitMix64 random number generator (Steele, Lea, Flood 2014). Small, and the same on every
/// machine.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number less than `bound`, or 0 if `bound` is 0.
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % (bound.max(1) as u64)).unwrap_or(0)
    }
}

/// Numbers at the limits of common types.
const BOUNDARY_NUMBERS: [&str; 14] = [
    "0",
    "-1",
    "1",
    "255",
    "256",
    "65535",
    "2147483647",
    "2147483648",
    "4294967296",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551616",
    "1e999",
    "0.1",
];

/// Bytes at the limits of number encodings.
const BOUNDARY_BYTES: [u8; 12] =
    [0, 1, 0x7f, 0x80, 0xc0, 0xfa, 0xfb, 0xfc, 0xfd, 0xfe, 0xff, b'\n'];

/// Largest numbers in bincode's encoding, with 64, 32 and 16 bits. For signed types they are the
/// smallest and the largest.
const BOUNDARY_VARINTS: [&[u8]; 4] = [
    &[0xfd, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
    &[0xfd, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
    &[0xfc, 0xff, 0xff, 0xff, 0xff],
    &[0xfb, 0xff, 0xff],
];

/// Returns a mutation of one of the inputs.
pub(crate) fn mutate(
    random: &mut Random,
    inputs: &[Vec<u8>],
    words: &[&str],
    longest: usize,
) -> Vec<u8> {
    let mut input = inputs[random.below(inputs.len())].clone();
    for _ in 0..=random.below(5) {
        let at = random.below(input.len() + 1);
        match random.below(12) {
            0 if !input.is_empty() => {
                let place = random.below(input.len());
                input[place] ^= 1 << random.below(8);
            }
            1 if !input.is_empty() => {
                let place = random.below(input.len());
                input[place] = BOUNDARY_BYTES[random.below(BOUNDARY_BYTES.len())];
            }
            2 => input.insert(at, BOUNDARY_BYTES[random.below(BOUNDARY_BYTES.len())]),
            3 if !input.is_empty() => {
                let from = random.below(input.len());
                let to = (from + 1 + random.below(16)).min(input.len());
                input.drain(from..to);
            }
            4 => {
                insert_text(&mut input, at, BOUNDARY_NUMBERS[random.below(BOUNDARY_NUMBERS.len())])
            }
            5 | 6 if !words.is_empty() => {
                insert_text(&mut input, at, words[random.below(words.len())])
            }
            // Repeats a part of the input, sometimes many times.
            7 if !input.is_empty() => {
                let from = random.below(input.len());
                let piece = input[from..(from + 1 + random.below(32)).min(input.len())].to_vec();
                let most = if random.below(8) == 0 { 200 } else { 2 };
                for _ in 0..=random.below(most) {
                    input.splice(at..at, piece.iter().copied());
                }
            }
            8 => input.truncate(at),
            // Replaces an encoded number of any length.
            10 if !input.is_empty() => {
                let from = random.below(input.len());
                let length = match input[from] {
                    0xfb => 3,
                    0xfc => 5,
                    0xfd => 9,
                    _ => 1,
                };
                let to = (from + length).min(input.len());
                input.splice(
                    from..to,
                    BOUNDARY_VARINTS[random.below(BOUNDARY_VARINTS.len())].iter().copied(),
                );
            }
            // Joins the beginning of this input and the end of another.
            9 => {
                let other = &inputs[random.below(inputs.len())];
                let from = random.below(other.len() + 1);
                input.truncate(at);
                input.extend_from_slice(&other[from..]);
            }
            _ => replace_number(random, &mut input),
        }
    }
    input.truncate(longest);
    input
}

fn insert_text(input: &mut Vec<u8>, at: usize, word: &str) {
    input.splice(at..at, word.bytes());
}

/// Replaces a decimal number in the text.
fn replace_number(random: &mut Random, input: &mut Vec<u8>) {
    let digits: Vec<usize> = (0..input.len()).filter(|at| input[*at].is_ascii_digit()).collect();
    if digits.is_empty() {
        return;
    }
    let mut from = digits[random.below(digits.len())];
    while from > 0 && input[from - 1].is_ascii_digit() {
        from -= 1;
    }
    let to = (from..input.len()).find(|at| !input[*at].is_ascii_digit()).unwrap_or(input.len());
    let new = if random.below(2) == 0 {
        BOUNDARY_NUMBERS[random.below(BOUNDARY_NUMBERS.len())].to_owned()
    } else {
        random.below(100).to_string()
    };
    input.splice(from..to, new.bytes());
}
