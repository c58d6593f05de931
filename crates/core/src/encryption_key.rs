//! Reads an encryption key from the text of a configuration.

/// What the text of a key must be, for error messages.
pub const FORM: &str = "32 bytes, as 64 hexadecimal digits or as base64";

/// Decodes a key in the [`FORM`], and ignores space around it. Base64 may be standard or URL-safe. The unused bits of
/// its last digit must be zero, or several texts would be the same key.
pub fn decode(text: &str) -> Option<[u8; 32]> {
    let text = text.trim();
    let base64 = text
        .strip_suffix('=')
        .unwrap_or(text)
        .replace('-', "+")
        .replace('_', "/");
    hex::decode(text)
        .or_else(|_| base64_simd::STANDARD_NO_PAD.decode_to_vec(base64))
        .ok()?
        .try_into()
        .ok()
}
