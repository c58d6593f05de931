//! Lists all keys of a connection string, and how driftless treats each.
//!
//! The keys are those of libpq (PostgreSQL 18, `PQconninfoOptions`) and of pgx and pgxpool 5 (`ParseConfig`).

/// How driftless treats a key.
pub(crate) enum DsnKeyRule {
    /// driftless uses the key.
    Used,
    /// A session setting, such as `search_path`. driftless adds it to `options`. pgx accepts such keys, libpq does not.
    Setting,
    /// The key tunes a feature that driftless does not have.
    Ignored,
    /// The key may have only these values. Other values need features that driftless lacks.
    OnlyValues(&'static [&'static str]),
    /// driftless does not support the key. The text says what to do instead.
    Refused(&'static str),
    /// Neither libpq nor pgx has such a key, and it is no setting of the server.
    Unknown,
}

/// Keys, each with the environment variable that supplies its value if the connection string does not.
pub(crate) const ENVIRONMENT: &[(&str, &str)] = &[
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("require_auth", "PGREQUIREAUTH"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("options", "PGOPTIONS"),
    ("application_name", "PGAPPNAME"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslsni", "PGSSLSNI"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("requirepeer", "PGREQUIREPEER"),
    ("gssencmode", "PGGSSENCMODE"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("client_encoding", "PGCLIENTENCODING"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS"),
];

/// Returns how driftless treats `key`.
pub(crate) fn rule(key: &str) -> DsnKeyRule {
    match key {
        "host"
        | "hostaddr"
        | "port"
        | "dbname"
        | "user"
        | "password"
        | "passfile"
        | "options"
        | "application_name"
        | "fallback_application_name"
        | "connect_timeout"
        | "service"
        | "sslmode"
        | "sslnegotiation"
        | "sslrootcert"
        | "sslcert"
        | "sslkey"
        | "sslcertmode"
        | "sslcrl"
        | "sslsni"
        | "ssl_min_protocol_version"
        | "ssl_max_protocol_version"
        | "channel_binding"
        | "target_session_attrs"
        | "load_balance_hosts"
        | "keepalives"
        | "keepalives_idle"
        | "keepalives_interval"
        | "keepalives_count"
        | "tcp_user_timeout" => DsnKeyRule::Used,
        "role" => DsnKeyRule::Setting,
        "pool_max_conns"
        | "pool_min_conns"
        | "pool_min_idle_conns"
        | "pool_max_conn_lifetime"
        | "pool_max_conn_lifetime_jitter"
        | "pool_max_conn_idle_time"
        | "pool_health_check_period"
        | "default_query_exec_mode"
        | "statement_cache_capacity"
        | "statement_cache_mode"
        | "description_cache_capacity"
        | "prefer_simple_protocol"
        | "min_read_buffer_size"
        | "sslcompression"
        | "krbsrvname"
        | "krbspn"
        | "gsslib"
        | "gssdelegation"
        | "tty"
        | "servicefile"
        | "sslkeylogfile" => DsnKeyRule::Ignored,
        "client_encoding" => DsnKeyRule::OnlyValues(&["UTF8", "utf8", "UTF-8", "utf-8", "auto"]),
        "replication" => DsnKeyRule::OnlyValues(&["false", "off", "no", "0"]),
        "gssencmode" => DsnKeyRule::OnlyValues(&["disable", "prefer"]),
        "requiressl" => DsnKeyRule::OnlyValues(&["0"]),
        "min_protocol_version" => DsnKeyRule::OnlyValues(&["3.0"]),
        "max_protocol_version" => DsnKeyRule::OnlyValues(&["3.0", "3.2", "latest"]),
        _ if let Some(instead) = refusal(key) => DsnKeyRule::Refused(instead),
        _ if is_server_setting(key) => DsnKeyRule::Setting,
        _ => DsnKeyRule::Unknown,
    }
}

/// Whether `key` has the form of a setting of the server, to which pgx sends every key that it does not know. A mistyped
/// key for TLS or a password is none: ignoring the first would weaken the connection, and the server would log the second.
fn is_server_setting(key: &str) -> bool {
    const SINGLE_WORDS: [&str; 7] = [
        "datestyle",
        "geqo",
        "intervalstyle",
        "jit",
        "timezone",
        "xmlbinary",
        "xmloption",
    ];

    let key = key.to_ascii_lowercase();
    let is_name = key
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || ['_', '.'].contains(&c));
    let is_sensitive = ["ssl", "tls", "pass", "pwd", "secret"]
        .iter()
        .any(|word| key.contains(word));
    is_name && !is_sensitive && (key.contains(['_', '.']) || SINGLE_WORDS.contains(&key.as_str()))
}

/// Returns what to do instead of using an unsupported key.
fn refusal(key: &str) -> Option<&'static str> {
    Some(match key {
        "sslpassword" => {
            "decrypt the key with `openssl pkey`, and set sslkey to the decrypted file"
        }
        "sslcrldir" => "put the revocation lists into one file, and set sslcrl to it",
        "sslinline" => "set sslrootcert, sslcert and sslkey to files",
        "requirepeer" => "use a TCP connection with sslmode=verify-full",
        "require_auth" => "use channel_binding=require, or sslmode=verify-full",
        "scram_client_key" | "scram_server_key" => "use the password instead of SCRAM keys",
        "oauth_issuer" | "oauth_client_id" | "oauth_client_secret" | "oauth_scope" => {
            "use a password or a client certificate"
        }
        _ => return None,
    })
}
