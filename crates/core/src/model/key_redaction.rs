//! Shows keys to people without their secrets.
//!
//! Parts of keys can be join tokens, password reset tokens and session ids, sometimes as early as the second component.
//! So driftless shows only components that name a class of items, and a hash of the key. The hash tells two keys apart,
//! and is the same in every command.

/// Words that are safe to show as a key's second component, because they name a class of items. Any other second
/// component may be a secret.
const KINDS: [&str; 9] = [
    "connection",
    "connectors",
    "db",
    "default",
    "host",
    "jwt",
    "sessions",
    "tokens",
    "users",
];

/// Returns the text that shows `key` without its secrets. `table` is empty in key-value layouts.
pub fn shown(table: &str, key: &[u8]) -> String {
    let hash = key_digest(key);
    if !table.is_empty() {
        return format!("{table} #{hash}");
    }
    let family = family(key).unwrap_or_default();
    let rest = std::str::from_utf8(&key[family.len()..]).unwrap_or_default();
    match rest
        .split_once('/')
        .filter(|(kind, _)| !family.is_empty() && KINDS.contains(kind))
    {
        Some((kind, _)) => format!("{family}{kind}/… #{hash}"),
        None => format!("{family}… #{hash}"),
    }
}

/// Returns the twelve hexadecimal digits that stand for the secret parts of `key`.
pub fn key_digest(key: &[u8]) -> String {
    uuid::Uuid::new_v5(&uuid::Uuid::NAMESPACE_OID, key)
        .simple()
        .to_string()[..12]
        .to_owned()
}

/// Returns a key's first component and the slashes around it: `/nodes/` for `/nodes/a`. The component must be 1 to 39
/// letters, digits, `_`, `-` or `.`. Returns `None` for any other key.
pub fn family(key: &[u8]) -> Option<&str> {
    let end = 1 + key
        .strip_prefix(b"/")?
        .iter()
        .position(|byte| *byte == b'/')?;
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.');
    let named = (2..=40).contains(&end) && key[1..end].iter().all(plain);
    if named {
        std::str::from_utf8(&key[..=end]).ok()
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shown_key_reveals_no_secret_part() {
        for (key, told) in [
            ("/nodes/default/planted", "/nodes/default/… #"),
            ("/web/users/planted/params", "/web/users/… #"),
            ("/authorities/host/planted", "/authorities/host/… #"),
            ("/usertoken/planted/params", "/usertoken/… #"),
            ("/tokens/planted/with/slashes", "/tokens/… #"),
            ("/tokens/planted", "/tokens/… #"),
            ("/planted", "… #"),
            ("planted", "… #"),
            ("//planted/x", "… #"),
            ("/plant ed/x", "… #"),
        ] {
            let said = shown("", key.as_bytes());
            assert!(
                said.starts_with(told) && said.len() == told.len() + 12,
                "{key}: {said}"
            );
        }
        assert_ne!(shown("", b"/tokens/a"), shown("", b"/tokens/b"));
        assert!(shown("public.users", b"planted").starts_with("public.users #"));
    }
}
