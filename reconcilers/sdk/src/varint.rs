//! The varint codec for data type states.
//!
//! Each number has exactly one encoding (shortest-form LEB128, at most 64 bits), so equal states
//! have equal bytes. Decoding is safe on arbitrary input: it never panics, reads out of bounds or
//! allocates based on an unchecked length.

/// Appends `number` as LEB128.
#[inline]
pub fn put(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends `number` in zigzag encoding.
pub fn put_signed(out: &mut Vec<u8>, number: i64) {
    put(out, ((number << 1) ^ (number >> 63)) as u64);
}

/// Appends a length and then the bytes.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// A decoding error message.
pub type Fault = &'static str;

/// A cursor that decodes varints and length-prefixed byte strings.
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader(bytes)
    }

    #[inline]
    pub fn byte(&mut self) -> Result<u8, Fault> {
        let (&first, rest) = self.0.split_first().ok_or("unexpected end of input")?;
        self.0 = rest;
        Ok(first)
    }

    /// Reads exactly `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Fault> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or("unexpected end of input")?;
        self.0 = rest;
        Ok(*bytes)
    }

    #[inline]
    pub fn number(&mut self) -> Result<u64, Fault> {
        let number;
        (number, self.0) = match self.0 {
            [byte @ ..0x80, rest @ ..] => (u64::from(*byte), rest),
            [low, high @ 1..0x80, rest @ ..] => {
                (u64::from(low & 0x7f) | u64::from(*high) << 7, rest)
            }
            bytes => split_long_number(bytes)?,
        };
        Ok(number)
    }

    fn number_bytewise(&mut self) -> Result<u64, Fault> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                return Err("a number has more than 64 bits");
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                return if byte == 0 && shift > 0 {
                    Err("a number is not in its shortest form")
                } else {
                    Ok(number)
                };
            }
        }
        Err("a number has more than 64 bits")
    }

    #[inline]
    pub fn signed(&mut self) -> Result<i64, Fault> {
        let bits = self.number()?;
        Ok((bits >> 1) as i64 ^ -((bits & 1) as i64))
    }

    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], Fault> {
        let length = usize::try_from(self.number()?).map_err(|_| "unexpected end of input")?;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or("unexpected end of input")?;
        self.0 = rest;
        Ok(bytes)
    }

    /// Returns the input that has not been consumed.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// Returns whether all input has been consumed.
    pub fn is_done(&self) -> bool {
        self.0.is_empty()
    }

    /// Finishes decoding. Fails if there are trailing bytes.
    #[inline]
    pub fn end(self) -> Result<(), Fault> {
        if self.0.is_empty() { Ok(()) } else { Err("trailing bytes") }
    }
}

/// Returns the number that starts `bytes`, and the rest. Takes a slice instead of a reader, so that
/// the caller's reader can stay in registers.
#[inline(never)]
fn split_long_number(bytes: &[u8]) -> Result<(u64, &[u8]), Fault> {
    if let [low @ 0x80..=0xff, middle @ 0x80..=0xff, high @ 1..0x80, ref rest @ ..] = *bytes {
        return Ok((
            u64::from(low & 0x7f) | u64::from(middle & 0x7f) << 7 | u64::from(high) << 14,
            rest,
        ));
    }
    // Decode up to eight bytes, such as a timestamp, without a loop.
    if let Some(chunk) = bytes.first_chunk::<8>() {
        let word = u64::from_le_bytes(*chunk);
        let final_bytes = !word & 0x8080_8080_8080_8080;
        let last = final_bytes.trailing_zeros() as usize / 8;
        if chunk.get(last).is_some_and(|byte| *byte != 0) {
            let bits = word & (final_bytes ^ (final_bytes - 1));
            let bits = bits & 0x007f_007f_007f_007f | (bits & 0x7f00_7f00_7f00_7f00) >> 1;
            let bits = bits & 0x0000_3fff_0000_3fff | (bits & 0x3fff_0000_3fff_0000) >> 2;
            return Ok((bits & 0x0fff_ffff | (bits >> 32) << 28, &bytes[last + 1..]));
        }
    }
    let mut reader = Reader(bytes);
    Ok((reader.number_bytewise()?, reader.0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode_unsigned(bytes: &[u8]) -> Result<u64, Fault> {
        let mut reader = Reader::new(bytes);
        let number = reader.number()?;
        reader.end().map(|()| number)
    }

    #[test]
    fn decodes_boundary_values() {
        assert_eq!(decode_unsigned(&[0]), Ok(0));
        assert_eq!(decode_unsigned(&[0x80, 1]), Ok(128));
        assert_eq!(
            decode_unsigned(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1]),
            Ok(u64::MAX)
        );
        assert!(
            decode_unsigned(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2]).is_err()
        );
        assert!(decode_unsigned(&[0x80, 0]).is_err(), "not the shortest form");
        assert!(decode_unsigned(&[0x80]).is_err(), "cut short");
        assert!(decode_unsigned(&[]).is_err());
        assert!(Reader::new(&[0xff, 0xff, 0xff, 0xff, 0xff, 1, b'a']).bytes().is_err());
    }

    proptest! {
        #[test]
        fn fast_paths_agree_with_the_loop(
            bytes in proptest::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..14),
            continued in 0..11_usize,
        ) {
            let mut bytes = bytes;
            bytes.iter_mut().take(continued).for_each(|byte| *byte |= 0x80);
            let (mut fast, mut slow) = (Reader::new(&bytes), Reader::new(&bytes));
            prop_assert_eq!(
                fast.number().map(|number| (number, fast.rest())),
                slow.number_bytewise().map(|number| (number, slow.rest()))
            );
        }

        #[test]
        fn unsigned_round_trip(number: u64) {
            let mut bytes = Vec::new();
            put(&mut bytes, number);
            prop_assert_eq!(decode_unsigned(&bytes), Ok(number));
        }

        #[test]
        fn signed_round_trip(number: i64) {
            let mut bytes = Vec::new();
            put_signed(&mut bytes, number);
            prop_assert_eq!(Reader::new(&bytes).signed(), Ok(number));
        }

        /// Any input that decodes must re-encode to the same bytes.
        #[test]
        fn canonical(bytes in proptest::collection::vec(any::<u8>(), 0..12)) {
            if let Ok(number) = decode_unsigned(&bytes) {
                let mut encoded = Vec::new();
                put(&mut encoded, number);
                prop_assert_eq!(encoded, bytes);
            }
        }
    }
}
