//! Recognizes addresses of the local machine. Unless the configuration allows more, driftless connects without TLS only
//! to these addresses.

/// Returns whether an address (`host`, `host:port` or `[host]:port`) is the local machine. Decides by the text, without
/// a DNS lookup. Any other form is not local: in a URL, `localhost:1@elsewhere` is a user, a password and another host.
pub fn is_loopback(address: &str) -> bool {
    let host = address
        .rsplit_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok())
        .map_or(address, |(host, _)| host);
    // Not `std::net`, which can also open connections: files in `model` must not do I/O.
    host == "localhost"
        || format!("{host}:0")
            .parse::<core::net::SocketAddr>()
            .is_ok_and(|one| one.ip().is_loopback())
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
            ("[::1]", true),
            ("localhost:1@elsewhere", false),
            ("127.0.0.1:1@elsewhere:80", false),
            ("localhost:1,elsewhere:2", false),
            ("[::1]@elsewhere", false),
            ("[::1].example.com", false),
            ("[localhost]", false),
        ] {
            assert_eq!(is_loopback(address), here, "{address}");
        }
    }
}
