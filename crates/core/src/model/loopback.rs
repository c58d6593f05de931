//! Recognizes addresses of the local machine. Unless the configuration allows more, driftless connects without TLS only
//! to these addresses.

/// Returns whether an address (`host`, `host:port` or `[host]:port`) is the local machine. Decides by the text, without
/// a DNS lookup.
pub fn is_loopback(address: &str) -> bool {
    let host = match address.strip_prefix('[') {
        Some(inner) => inner.split(']').next().unwrap_or_default(),
        None => address.split(':').next().unwrap_or_default(),
    };
    // Not `std::net`, which can also open connections: files in `model` must not do I/O.
    host == "localhost" || host.parse::<core::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_are_this_machine() {
        for (address, here) in [
            ("127.0.0.1:8000", true),
            ("localhost", true),
            ("[::1]:8000", true),
            ("10.0.0.1:8000", false),
            ("localhost.example.com", false),
            ("", false),
        ] {
            assert_eq!(is_loopback(address), here, "{address}");
        }
    }
}
