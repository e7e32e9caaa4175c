//! The varint codec for data type states.
//!
//! Each number has exactly one encoding (shortest-form LEB128, at most 64 bits), so equal states
//! have equal bytes. Decoding is safe on arbitrary input: it never panics, reads out of bounds or
//! allocates based on an unchecked length.

/// Appends `number` as LEB128.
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
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader(bytes)
    }

    pub fn byte(&mut self) -> Result<u8, Fault> {
        let (&first, rest) = self.0.split_first().ok_or("unexpected end of input")?;
        self.0 = rest;
        Ok(first)
    }

    /// Reads exactly `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Fault> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or("unexpected end of input")?;
        self.0 = rest;
        Ok(*bytes)
    }

    pub fn number(&mut self) -> Result<u64, Fault> {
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

    pub fn signed(&mut self) -> Result<i64, Fault> {
        let bits = self.number()?;
        Ok((bits >> 1) as i64 ^ -((bits & 1) as i64))
    }

    pub fn bytes(&mut self) -> Result<&'a [u8], Fault> {
        let length = usize::try_from(self.number()?).map_err(|_| "unexpected end of input")?;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or("unexpected end of input")?;
        self.0 = rest;
        Ok(bytes)
    }

    /// Returns whether all input has been consumed.
    pub fn is_done(&self) -> bool {
        self.0.is_empty()
    }

    /// Finishes decoding. Fails if there are trailing bytes.
    pub fn end(self) -> Result<(), Fault> {
        if self.0.is_empty() { Ok(()) } else { Err("trailing bytes") }
    }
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
