//! Computes `tls-server-end-point` of RFC 5929: a hash of the server's certificate. SCRAM-SHA-256-PLUS includes it in
//! the login, to detect a man in the middle.
//!
//! The certificate's signature determines the hash function; SHA-256 replaces MD5 and SHA-1. For a signature without a
//! hash function (Ed25519), the RFC defines no value.

use sha2::{Digest, Sha256, Sha384, Sha512};
use x509_cert::Certificate;
use x509_cert::der::asn1::{Any, ContextSpecific};
use x509_cert::der::{Decode, Reader, SliceReader, TagNumber};
use x509_cert::spki::AlgorithmIdentifierOwned;

/// `id-RSASSA-PSS`, whose parameters name the hash function (RFC 4055).
const RSA_PSS: &str = "1.2.840.113549.1.1.10";

/// Returns the hash of `certificate`, which is in DER. `None` if RFC 5929 leaves it undefined or the certificate cannot
/// be read.
pub(crate) fn tls_server_end_point(certificate: &[u8]) -> Option<Vec<u8>> {
    let parsed = Certificate::from_der(certificate).ok()?;
    let algorithm = parsed.signature_algorithm();
    let oid = algorithm.oid.to_string();
    let hash = if oid == RSA_PSS {
        pss_hash(algorithm.parameters.as_ref()?)?
    } else {
        oid
    };
    Some(match hash.as_str() {
        // Signatures: MD5 with RSA; SHA-1 with RSA, ECDSA and DSA; SHA-256 with the same three. Then SHA-1 and SHA-256
        // themselves, which RSASSA-PSS names.
        "1.2.840.113549.1.1.4"
        | "1.2.840.113549.1.1.5"
        | "1.2.840.10045.4.1"
        | "1.2.840.10040.4.3"
        | "1.2.840.113549.1.1.11"
        | "1.2.840.10045.4.3.2"
        | "2.16.840.1.101.3.4.3.2"
        | "1.3.14.3.2.26"
        | "2.16.840.1.101.3.4.2.1" => Sha256::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" | "2.16.840.1.101.3.4.2.2" => {
            Sha384::digest(certificate).to_vec()
        }
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" | "2.16.840.1.101.3.4.2.3" => {
            Sha512::digest(certificate).to_vec()
        }
        _ => return None,
    })
}

/// Returns the hash function that `RSASSA-PSS-params` name in `hashAlgorithm [0]`; SHA-1 if they name none.
fn pss_hash(parameters: &Any) -> Option<String> {
    let mut reader = SliceReader::new(parameters.value()).ok()?;
    let sha1 = "1.3.14.3.2.26".to_owned();
    if reader.is_finished() {
        return Some(sha1);
    }
    let hash =
        ContextSpecific::<AlgorithmIdentifierOwned>::decode_explicit(&mut reader, TagNumber(0))
            .ok()?;
    Some(hash.map_or(sha1, |hash| hash.value.oid.to_string()))
}
