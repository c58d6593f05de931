//! Reads the two forms of a connection string into keys and values.
//!
//! It follows libpq: a URL (`postgresql://user:password@host:port,[v6]:port/database?key=value`) or `key = 'value'`
//! pairs. Invariant: no error repeats any part of the string except the name of a key. `conninfo` knows what each key
//! means. Messages name hosts, users and databases, so a string is refused if a password may have slipped into those.

use std::collections::BTreeMap;

use driftless_core::error::{Error, Result};
use driftless_core::yaml::variable_expansion::ExpandedText;
use percent_encoding::utf8_percent_encode;

use crate::connect::dsn_keys::{DsnKeyRule, rule};

/// LIMIT: bytes in a connection string, far more than any real one has. A longer string probably comes from a
/// `${file:…}` reference to the wrong file.
const LENGTH_MAX: usize = 64 << 10;

/// Keys and values in their order in the string. If a key occurs twice, the later value counts.
pub type DsnPairs = Vec<(String, String)>;

/// Returns a configured connection string in which each reference that stands for a user or a password is escaped, so
/// that it is read as it is. Any other may hold syntax, up to the whole string.
pub(crate) fn escaped(expanded: &ExpandedText) -> String {
    let ExpandedText { text, inserted } = expanded;
    let mut out = String::new();
    let mut done = 0;
    for range in inserted {
        out += &text[done..range.start];
        done = range.end;

        let value = &text[range.clone()];
        match ["postgresql://", "postgres://"]
            .iter()
            .find_map(|scheme| out.strip_prefix(scheme))
        {
            Some(before) if is_login_in_url(before, &text[done..]) => out += &encode(value),
            None if ends_in_login(&out) => value.chars().for_each(|c| out.extend(['\\', c])),
            _ => out += value,
        }
    }
    out + &text[done..]
}

fn is_login_key(key: &str) -> bool {
    key == "user" || key.ends_with("password")
}

/// Whether a user or a password stands between these parts of a URL, which have no scheme.
fn is_login_in_url(before: &str, after: &str) -> bool {
    match before
        .rsplit_once(['?', '&'])
        .filter(|_| before.contains('?'))
    {
        Some((_, parameter)) => parameter
            .split_once('=')
            .is_some_and(|(key, _)| is_login_key(key)),
        None => {
            !before.contains('/')
                && after.contains('@')
                && (before.contains(':') || after.starts_with(':'))
        }
    }
}

/// Whether the next character after these `key=value` pairs would belong to a user or a password.
fn ends_in_login(pairs: &str) -> bool {
    let read = read_words(&format!("{pairs}x")).or_else(|_| read_words(&format!("{pairs}x'")));
    read.is_ok_and(|pairs| pairs.last().is_some_and(|(key, _)| is_login_key(key)))
}

/// Reads a connection string in either form.
pub fn read(text: &str) -> Result<DsnPairs> {
    if text.len() > LENGTH_MAX {
        return Err(wrong("it is longer than 64 KiB"));
    }
    let pairs = match ["postgresql://", "postgres://"]
        .iter()
        .find_map(|scheme| text.strip_prefix(scheme))
    {
        Some(rest) => read_url(rest),
        None if text.trim_start().contains("://") && !text.contains('=') => {
            Err(wrong("a URL must start with postgresql:// or postgres://"))
        }
        None => read_words(text),
    }?;
    match pairs.iter().find(|(key, value)| hides_password(key, value)) {
        Some((key, _)) => Err(wrong(&format!(
            "the value of `{}` seems to contain a password or a URL; separate keys with spaces (in a URL with `?` and \
             `&`), and write an empty value as ''",
            shown(key)
        ))),
        None => Ok(pairs),
    }
}

/// Whether a value that messages may show has swallowed a password, as in `host=h;password=p` or `user= password=p`.
fn hides_password(key: &str, value: &str) -> bool {
    let has_login = key == "host" && !value.starts_with(['/', '@']) && value.contains('@');
    let has_mark = ["password=", "pwd=", "://"]
        .iter()
        .any(|mark| value.to_ascii_lowercase().contains(mark));
    has_login || (has_mark && key != "options" && !key.ends_with("password"))
}

/// Fails if an unknown key follows a password. It may be the rest of that password, so the error does not name it.
fn refuse_split_password(pairs: &[(String, String)]) -> Result<()> {
    let mut after = pairs
        .iter()
        .skip_while(|(key, _)| !key.ends_with("password"))
        .skip(1);
    if after.any(|(key, _)| matches!(rule(key), DsnKeyRule::Unknown)) {
        return Err(wrong(
            "a key `(not shown)` after the password is unknown; correct it, or put a password with spaces into single \
             quotes; in a URL, write `&` as %26",
        ));
    }
    Ok(())
}

/// Returns the connection string as `key='value'` pairs, with the word PASSWORD in place of each password. Returns an
/// empty string if `text` cannot be parsed.
pub(crate) fn without_passwords(text: &str) -> String {
    let mut pairs = read(text).unwrap_or_default();
    for (_, value) in pairs
        .iter_mut()
        .filter(|(key, _)| key.ends_with("password"))
    {
        "PASSWORD".clone_into(value);
    }
    write(&pairs)
}

/// Returns the connection string that has these `pairs`, with their passwords.
pub(crate) fn write(pairs: &[(String, String)]) -> String {
    let word = |(key, value): &(String, String)| {
        format!(
            "{key}='{}'",
            value.replace('\\', r"\\").replace('\'', r"\'")
        )
    };
    pairs.iter().map(word).collect::<Vec<_>>().join(" ")
}

/// Returns the connection string as a URL without any password; `None` if it cannot be read.
pub(crate) fn url_without_passwords(text: &str) -> Option<String> {
    let mut pairs = read(text).ok()?;
    pairs.retain(|(key, _)| !key.ends_with("password"));
    Some(url(pairs))
}

/// Returns a connection string as a URL. A password goes into its query string.
pub(crate) fn url(pairs: DsnPairs) -> String {
    let mut keys = BTreeMap::from_iter(pairs);
    let user = keys
        .remove("user")
        .map(|user| encode(&user) + "@")
        .unwrap_or_default();
    let database = encode(&keys.remove("dbname").unwrap_or_default());
    // Sockets, IPv6 addresses and lists of servers go into the URL's query string.
    let mut server = String::new();
    if keys
        .get("host")
        .is_some_and(|host| !host.contains(['/', ':', ',']))
    {
        let parts: Vec<String> = ["host", "port"]
            .iter()
            .filter_map(|key| Some(encode(&keys.remove(*key)?)))
            .collect();
        server = parts.join(":");
    }
    let query: Vec<String> = keys
        .iter()
        .map(|(key, value)| format!("{}={}", encode(key), encode(value)))
        .collect();
    let mark = if query.is_empty() { "" } else { "?" };
    format!(
        "postgresql://{user}{server}/{database}{mark}{}",
        query.join("&")
    )
}

/// Percent-encodes a value for a URL or a form.
pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, driftless_aws::rds_auth_token::QUERY).to_string()
}

/// Advice for a user name or a password that contains a character with a meaning in URLs.
const ENCODE: &str = "a user name, a password or a database in the URL holds a special character: write `/` as %2F, \
                      `?` as %3F, `#` as %23, `@` as %40 and `%` as %25";

pub(super) fn wrong(why: &str) -> Error {
    Error::config(format!(
        "cannot read the PostgreSQL connection string: {why}"
    ))
}

/// Returns `key` for use in an error message. If `key` does not look like the name of a key, returns a placeholder,
/// because the text may be part of a password.
pub fn shown(key: &str) -> &str {
    let named = !key.is_empty()
        && key.len() <= 40
        && key.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
    if named { key } else { "(not shown)" }
}

fn read_url(rest: &str) -> Result<DsnPairs> {
    let mut pairs = DsnPairs::new();
    // The authority ends as in RFC 3986. Its last `@` ends the user information. So a password may contain an unescaped
    // `@`, as in the drivers of Go and Java; libpq would read the rest of the password as a host.
    let (authority, tail) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (user, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = user.split_once(':').unwrap_or((user, ""));
    push_decoded(&mut pairs, "user", user)?;
    push_decoded(&mut pairs, "password", password)?;
    let (path, query) = tail.split_once('?').unwrap_or((tail, ""));
    if is_cut_within_password(path, query) {
        return Err(wrong(ENCODE));
    }
    read_hosts(hosts, &mut pairs)?;
    push_decoded(&mut pairs, "dbname", path.strip_prefix('/').unwrap_or(path))?;
    let first_parameter = pairs.len();
    for parameter in query.split('&').filter(|p| !p.is_empty()) {
        let (key, value) = parameter
            .split_once('=')
            .ok_or_else(|| wrong("a parameter after the question mark has no `=`"))?;
        if value.contains('=') {
            return Err(wrong(
                "a parameter after the question mark has a second `=`; write it as %3D",
            ));
        }
        let key = decode(key)?;
        let value = decode(value)?;
        // This is JDBC's form, which libpq also accepts.
        match (key.as_str(), value.as_str()) {
            ("ssl", "true") => pairs.push(("sslmode".into(), "require".into())),
            _ => pairs.push((key, value)),
        }
    }
    refuse_split_password(pairs.get(first_parameter..).unwrap_or_default())?;
    Ok(pairs)
}

/// Whether a URL's user name or password may contain an unescaped `/` or `?`. For example, `user:p@ss/w@host` is split
/// too early: `ss` becomes the host, and the last `@` lands in the path. So after the host, only the value of a known
/// parameter may contain an `@`, as in `?user=name@project.iam`.
fn is_cut_within_password(path: &str, query: &str) -> bool {
    let is_known = |parameter: &str| {
        parameter
            .split_once('=')
            .is_some_and(|(key, _)| !matches!(rule(key), DsnKeyRule::Unknown))
    };
    path.contains('@')
        || query
            .split('&')
            .any(|parameter| parameter.contains('@') && !is_known(parameter))
}

fn read_hosts(text: &str, pairs: &mut DsnPairs) -> Result<()> {
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for one in text.split(',') {
        let (host, port) = if let Some(rest) = one.strip_prefix('[') {
            let (host, rest) = rest
                .split_once(']')
                .ok_or_else(|| wrong("an IPv6 address has no closing `]`"))?;
            if host.is_empty() {
                return Err(wrong("the IPv6 address between `[` and `]` is empty"));
            }
            let port = match rest.strip_prefix(':') {
                Some(port) => port,
                None if rest.is_empty() => "",
                None => return Err(wrong("only `:` and a port may follow an IPv6 address")),
            };
            (host, port)
        } else {
            one.split_once(':').unwrap_or((one, ""))
        };
        hosts.push(decode(host)?);
        ports.push(decode(port)?);
    }
    if hosts.iter().any(|host| !host.is_empty()) {
        pairs.push(("host".into(), hosts.join(",")));
    }
    if ports.iter().any(|port| !port.is_empty()) {
        pairs.push(("port".into(), ports.join(",")));
    }
    Ok(())
}

fn push_decoded(pairs: &mut DsnPairs, key: &str, value: &str) -> Result<()> {
    if !value.is_empty() {
        pairs.push((key.into(), decode(value)?));
    }
    Ok(())
}

fn decode(text: &str) -> Result<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        let mut digit = || {
            bytes
                .next()
                .and_then(|b| char::from(b).to_digit(16))
                .and_then(|d| u8::try_from(d).ok())
        };
        let (Some(high), Some(low)) = (digit(), digit()) else {
            return Err(wrong(
                "a `%` in the URL lacks its two hexadecimal digits; write a literal `%` as %25",
            ));
        };
        match high << 4 | low {
            0 => return Err(wrong("it contains %00")),
            byte => out.push(byte),
        }
    }
    String::from_utf8(out).map_err(|_| {
        wrong("a part of the URL is not UTF-8 after percent-decoding; write a literal `%` as %25")
    })
}

fn read_words(text: &str) -> Result<DsnPairs> {
    let mut pairs = DsnPairs::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let end = rest
            .find(|c: char| c == '=' || c.is_ascii_whitespace())
            .ok_or_else(|| wrong("it is neither a postgresql:// URL nor key=value pairs"))?;
        let (key, after) = rest.split_at(end);
        let value = after.trim_start().strip_prefix('=').ok_or_else(|| {
            wrong("a word has no `=` after it; put a value with spaces into single quotes")
        })?;
        let (value, after) = read_value(value.trim_start())?;
        pairs.push((key.to_owned(), value));
        rest = after.trim_start();
    }
    refuse_split_password(&pairs)?;
    Ok(pairs)
}

/// Returns the value at the start of `text`, and the text after it.
fn read_value(text: &str) -> Result<(String, &str)> {
    let quoted = text.starts_with('\'');
    let mut value = String::new();
    let mut chars = text.char_indices().skip(usize::from(quoted));
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => value.extend(chars.next().map(|(_, c)| c)),
            '\'' if quoted => return Ok((value, text.get(at + 1..).unwrap_or_default())),
            c if !quoted && c.is_ascii_whitespace() => {
                return Ok((value, text.get(at..).unwrap_or_default()));
            }
            c => value.push(c),
        }
    }
    if quoted {
        return Err(wrong("a value in single quotes has no closing quote"));
    }
    Ok((value, ""))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pairs(text: &str) -> String {
        let pairs = read(text).unwrap();
        pairs
            .iter()
            .map(|(k, v)| format!("{k}={v}"))
            .collect::<Vec<_>>()
            .join(" | ")
    }

    #[test]
    fn urls_are_parsed_as_in_libpq() {
        for (text, expected) in [
            ("postgresql://", ""),
            ("postgres://h", "host=h"),
            (
                "postgresql://u:p%40%3a@h:5433/d?sslmode=disable&application_name=a%20b",
                "user=u | password=p@: | host=h | port=5433 | dbname=d | sslmode=disable | application_name=a b",
            ),
            ("postgresql://u@/d", "user=u | dbname=d"),
            (
                "postgresql://u:p@q@h/d",
                "user=u | password=p@q | host=h | dbname=d",
            ),
            (
                "postgresql://a:1,b,[::1]:3/d",
                "host=a,b,::1 | port=1,,3 | dbname=d",
            ),
            (
                "postgresql://%2Frun%2Fpg:6000/d",
                "host=/run/pg | port=6000 | dbname=d",
            ),
            (
                "postgresql:///d?host=/run/pg&port=1",
                "dbname=d | host=/run/pg | port=1",
            ),
            ("postgresql://h?ssl=true", "host=h | sslmode=require"),
            ("postgresql://h:/d", "host=h | dbname=d"),
            (
                "postgresql:///d?options=-c%20geqo%3Doff",
                "dbname=d | options=-c geqo=off",
            ),
        ] {
            assert_eq!(pairs(text), expected, "{text}");
        }
    }

    #[test]
    fn keyword_strings_are_parsed_as_in_libpq() {
        for (text, expected) in [
            ("", ""),
            (
                "host=h port = 5433\n user='a b'",
                "host=h | port=5433 | user=a b",
            ),
            (
                r"password='it\'s \\ me' dbname=a\ b",
                r"password=it's \ me | dbname=a b",
            ),
            ("password='' host=h", "password= | host=h"),
            ("options='-c search_path=x'", "options=-c search_path=x"),
            ("password= host=h", "password=host=h"),
        ] {
            assert_eq!(pairs(text), expected, "{text}");
        }
    }

    #[test]
    fn invalid_string_is_refused_without_showing_it() {
        for text in [
            "postgresql://h/d?planted",
            "postgresql://h/d?a=planted=2",
            "postgresql://u:planted%zz@h",
            "postgresql://u:planted%00@h",
            "postgresql://[planted",
            "postgresql://[::1]planted",
            "mysql://planted",
            "planted",
            "host=h planted host=h",
            "password='planted",
        ] {
            let error = read(text).unwrap_err();
            assert!(!error.to_string().contains("planted"), "{error}");
            assert_eq!(error.kind(), driftless_core::error::ErrorKind::Config);
        }
    }

    #[test]
    fn unencoded_password_gets_a_percent_encoding_hint() {
        for text in [
            "postgresql://w:planted/b@127.0.0.1:5502/d",
            "postgresql://w:planted?b@127.0.0.1:5502/d",
            "postgresql://w:planted?b=c@h/d",
            "postgresql://w:12/planted@h/d",
            "postgresql://w:12?planted@h:5/d",
            "postgresql://planted/x:p@h/d",
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(
                error.contains("%2F") && !error.contains("planted"),
                "{text}: {error}"
            );
        }
        for (text, expected) in [
            (
                "postgresql://w:a#b@h/d",
                "user=w | password=a#b | host=h | dbname=d",
            ),
            (
                "postgresql://w:a%2Fb@h/d",
                "user=w | password=a/b | host=h | dbname=d",
            ),
            (
                "postgresql://h:1/d?user=a@b&sslrootcert=/ca",
                "host=h | port=1 | dbname=d | user=a@b | sslrootcert=/ca",
            ),
            (
                "postgresql://[::1]:1,h/d%40x?sslrootcert=/ca",
                "host=::1,h | port=1, | dbname=d@x | sslrootcert=/ca",
            ),
            ("postgresql:///d?user=a@b", "dbname=d | user=a@b"),
        ] {
            assert_eq!(pairs(text), expected, "{text}");
        }
    }

    #[test]
    fn possible_part_of_a_password_is_not_shown() {
        assert_eq!(shown("sslmod"), "sslmod");
        assert_eq!(shown("Hunter2"), "(not shown)");
    }

    proptest! {
        #[test]
        fn unencoded_password_is_read_whole_or_refused(password in "[Z1@/?#:&=, ]{1,10}", end in "(:5)?(/d)?") {
            match read(&format!("postgresql://u:{password}@h{end}")) {
                Ok(pairs) => prop_assert!(pairs.contains(&("password".to_owned(), password))),
                Err(error) => prop_assert!(!error.to_string().contains('Z')),
            }
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in "\\PC{0,80}", url in "(postgres://)?[a-z:/@?&=%,'\\[\\]\\\\ 0]{0,60}") {
            drop(read(&text));
            drop(read(&url));
        }

        #[test]
        fn quoted_value_survives_a_round_trip(value in "[^\\x00]{0,40}") {
            let quoted = value.replace('\\', "\\\\").replace('\'', "\\'");
            prop_assert_eq!(read(&format!("password = '{quoted}' host=h")).unwrap(),
                vec![("password".to_owned(), value), ("host".to_owned(), "h".to_owned())]);
        }
    }

    #[test]
    fn a_password_from_a_file_is_a_value_in_every_form() {
        use driftless_core::yaml::SecretString;
        use driftless_core::yaml::variable_expansion::ProcessEnvironment;

        let file = tempfile::NamedTempFile::new().unwrap();
        let reference = format!("${{file:{}}}", file.path().display());
        for form in [
            "postgresql://u:SECRET@h/d",
            "postgres://u@h/d?password=SECRET&port=1",
            "host=h password=SECRET port=1",
            "password = 'SECRET' host=h",
        ] {
            let secret =
                SecretString::expand(&form.replace("SECRET", &reference), &ProcessEnvironment)
                    .unwrap();
            for password in ["k9?x#Q", "a%41/@:&host=evil", r" it's \ host=evil", "ä${x}"] {
                // An empty file is one that is being written.
                for written in [password, ""] {
                    std::fs::write(&file, written).unwrap();
                    let keys = BTreeMap::from_iter(read(&escaped(&secret.current())).unwrap());
                    assert_eq!(
                        [&keys["password"], &keys["host"]],
                        [password, "h"],
                        "{form}"
                    );
                }
            }
        }
    }
}
