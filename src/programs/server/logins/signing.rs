//! The signature algorithms of JSON web tokens, with keys from PEM files as OpenSSL and Go write them.
//!
//! They are called directly in aws-lc, because the crate `jsonwebtoken` lacks ES512.

use aws_lc_rs::error::KeyRejected;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    EcdsaKeyPair, EcdsaSigningAlgorithm, EcdsaVerificationAlgorithm, Ed25519KeyPair, KeyPair,
    ParsedPublicKey, RsaKeyPair, RsaParameters, RsaSignatureEncoding, VerificationAlgorithm,
};
use aws_lc_rs::{hmac, signature};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::pem::parse_x509_pem;

/// The key type and the parameters of a JWT signature algorithm.
#[derive(Clone, Copy)]
enum Method {
    Secret(hmac::Algorithm),
    Rsa(&'static RsaParameters, &'static RsaSignatureEncoding),
    Curve(
        &'static EcdsaVerificationAlgorithm,
        &'static EcdsaSigningAlgorithm,
    ),
    Edwards,
}

/// The algorithms that etcd supports, by name.
const METHODS: [(&str, Method); 13] = [
    ("HS256", Method::Secret(hmac::HMAC_SHA256)),
    ("HS384", Method::Secret(hmac::HMAC_SHA384)),
    ("HS512", Method::Secret(hmac::HMAC_SHA512)),
    (
        "RS256",
        Method::Rsa(
            &signature::RSA_PKCS1_2048_8192_SHA256,
            &signature::RSA_PKCS1_SHA256,
        ),
    ),
    (
        "RS384",
        Method::Rsa(
            &signature::RSA_PKCS1_2048_8192_SHA384,
            &signature::RSA_PKCS1_SHA384,
        ),
    ),
    (
        "RS512",
        Method::Rsa(
            &signature::RSA_PKCS1_2048_8192_SHA512,
            &signature::RSA_PKCS1_SHA512,
        ),
    ),
    (
        "PS256",
        Method::Rsa(
            &signature::RSA_PSS_2048_8192_SHA256,
            &signature::RSA_PSS_SHA256,
        ),
    ),
    (
        "PS384",
        Method::Rsa(
            &signature::RSA_PSS_2048_8192_SHA384,
            &signature::RSA_PSS_SHA384,
        ),
    ),
    (
        "PS512",
        Method::Rsa(
            &signature::RSA_PSS_2048_8192_SHA512,
            &signature::RSA_PSS_SHA512,
        ),
    ),
    (
        "ES256",
        Method::Curve(
            &signature::ECDSA_P256_SHA256_FIXED,
            &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
        ),
    ),
    (
        "ES384",
        Method::Curve(
            &signature::ECDSA_P384_SHA384_FIXED,
            &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
        ),
    ),
    (
        "ES512",
        Method::Curve(
            &signature::ECDSA_P521_SHA512_FIXED,
            &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
        ),
    ),
    ("EdDSA", Method::Edwards),
];

enum Private {
    Secret(hmac::Key),
    Rsa(Box<RsaKeyPair>, &'static RsaSignatureEncoding),
    Curve(EcdsaKeyPair),
    Edwards(Ed25519KeyPair),
}

enum Public {
    Secret(hmac::Key),
    Key(Box<ParsedPublicKey>),
}

/// The keys for one JWT signing method.
pub(crate) struct Keys {
    pub(crate) method: &'static str,
    /// The private key. `None` if this member only verifies signatures.
    private: Option<Private>,
    public: Public,
}

impl Keys {
    /// Parses the contents of two key files, of which one may be empty: the public key can be derived from the private
    /// one. `public` may also be a certificate.
    pub(crate) fn read(method: &str, private: &[u8], public: &[u8]) -> Result<Keys, String> {
        let known = METHODS.iter().find(|(name, _)| *name == method);
        let (name, method) = *known.ok_or("auth: invalid auth signature method")?;
        let needs_private = public.is_empty() || matches!(method, Method::Secret(_));
        if private.is_empty() && needs_private {
            return Err("auth: missing key data".into());
        }

        let bad = |reason: &dyn std::fmt::Display| format!("auth: invalid key: {reason}");
        let private = match private {
            [] => None,
            text => Some(Private::read(method, text).map_err(|reason| bad(&reason))?),
        };
        let given = match public {
            [] => None,
            text => Some(public_der(text).map_err(|reason| bad(&reason))?),
        };

        let public = Public::new(method, private.as_ref(), given);
        Ok(Keys {
            method: name,
            private,
            public: public.map_err(|reason| bad(&reason))?,
        })
    }

    /// Returns `None` if there is no private key.
    pub(crate) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        Some(match self.private.as_ref()? {
            Private::Secret(key) => hmac::sign(key, message).as_ref().to_vec(),
            Private::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, message, &mut signature)
                    .ok()?;
                signature
            }
            Private::Curve(pair) => pair.sign(&random, message).ok()?.as_ref().to_vec(),
            Private::Edwards(pair) => pair.sign(message).as_ref().to_vec(),
        })
    }

    pub(crate) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.public {
            Public::Secret(key) => hmac::verify(key, message, signature).is_ok(),
            Public::Key(key) => key.verify_sig(message, signature).is_ok(),
        }
    }
}

impl Private {
    fn read(method: Method, text: &[u8]) -> Result<Private, String> {
        if let Method::Secret(algorithm) = method {
            return Ok(Private::Secret(hmac::Key::new(algorithm, text)));
        }

        let key = PrivateKeyDer::from_pem_slice(text).map_err(|error| error.to_string())?;
        let rejected = |reason: KeyRejected| reason.to_string();
        let der = key.secret_der();
        Ok(match method {
            Method::Rsa(_, encoding) => {
                let pair = match key {
                    PrivateKeyDer::Pkcs1(_) => RsaKeyPair::from_der(der),
                    _ => RsaKeyPair::from_pkcs8(der),
                };
                Private::Rsa(Box::new(pair.map_err(rejected)?), encoding)
            }
            Method::Curve(_, signing) => {
                let pair = EcdsaKeyPair::from_private_key_der(signing, der);
                Private::Curve(pair.map_err(rejected)?)
            }
            _ => Private::Edwards(Ed25519KeyPair::from_pkcs8(der).map_err(rejected)?),
        })
    }

    fn public(&self) -> &[u8] {
        match self {
            Private::Secret(_) => &[],
            Private::Rsa(pair, _) => pair.public_key().as_ref(),
            Private::Curve(pair) => pair.public_key().as_ref(),
            Private::Edwards(pair) => pair.public_key().as_ref(),
        }
    }
}

impl Public {
    fn new(
        method: Method,
        private: Option<&Private>,
        given: Option<Vec<u8>>,
    ) -> Result<Public, KeyRejected> {
        let algorithm: &'static dyn VerificationAlgorithm = match (method, private) {
            (_, Some(Private::Secret(key))) => return Ok(Public::Secret(key.clone())),
            (Method::Rsa(verifying, _), _) => verifying,
            (Method::Curve(verifying, _), _) => verifying,
            _ => &signature::ED25519,
        };

        let own = private.map_or(&[][..], Private::public);
        let key = ParsedPublicKey::new(algorithm, given.as_deref().unwrap_or(own))?;
        Ok(Public::Key(Box::new(key)))
    }
}

/// Returns the DER encoding of the public key in the first block of a PEM file.
fn public_der(text: &[u8]) -> Result<Vec<u8>, String> {
    let (_, pem) = parse_x509_pem(text).map_err(|error| error.to_string())?;
    match pem.label.as_str() {
        "CERTIFICATE" => {
            let certificate = pem.parse_x509().map_err(|error| error.to_string())?;
            Ok(certificate.public_key().raw.to_vec())
        }
        _ => Ok(pem.contents),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use aws_lc_rs::encoding::{AsDer, EcPrivateKeyRfc5915Der};
    use base64::Engine;
    use base64::prelude::BASE64_STANDARD;

    use super::*;

    /// Keys for every method: its name, a private key and the public one.
    pub(crate) fn pairs() -> Vec<(&'static str, String, String)> {
        let rsa = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).expect("a key");
        let kind = |name: &str| match name {
            "ES256" => &rcgen::PKCS_ECDSA_P256_SHA256,
            "ES384" => &rcgen::PKCS_ECDSA_P384_SHA384,
            "ES512" => &rcgen::PKCS_ECDSA_P521_SHA512,
            _ => &rcgen::PKCS_ED25519,
        };
        let pems = |pair: &rcgen::KeyPair| (pair.serialize_pem(), pair.public_key_pem());
        let pairs = METHODS.iter().map(|(name, _)| {
            let (private, public) = match &name[..2] {
                "HS" => ("a secret".to_string(), String::new()),
                "RS" | "PS" => pems(&rsa),
                _ => pems(&rcgen::KeyPair::generate_for(kind(name)).expect("a key")),
            };
            (*name, private, public)
        });
        pairs.collect()
    }

    #[test]
    fn each_method_verifies_its_own_signatures() {
        for (method, private, public) in pairs() {
            let read = |private: &str, public: &str| {
                let keys = Keys::read(method, private.as_bytes(), public.as_bytes());
                keys.unwrap_or_else(|reason| panic!("{method}: {reason}"))
            };
            let both = read(&private, &public);
            let signature = both.sign(b"message").expect("a signature");
            // If only the private key is given, the public key is derived from it.
            let mut checking = vec![both, read(&private, "")];
            if !public.is_empty() {
                let alone = read("", &public);
                assert!(alone.sign(b"message").is_none(), "{method}");
                checking.push(alone);
            }
            for keys in checking {
                assert!(keys.verify(b"message", &signature), "{method}");
                assert!(!keys.verify(b"messagf", &signature), "{method}");
                assert!(!keys.verify(b"message", &signature[1..]), "{method}");
                assert!(!keys.verify(b"message", b""), "{method}");
            }
        }
    }

    /// Uses the formats that `openssl ecparam -genkey` and `openssl req -x509` write.
    #[test]
    fn keys_are_read_from_older_files_and_certificates() {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let pkcs8 = pair.serialize_der();
        let curve = EcdsaKeyPair::from_pkcs8(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, &pkcs8);
        let curve = curve.expect("the same key");
        let secret: Result<EcPrivateKeyRfc5915Der<'_>, _> = curve.private_key().as_der();
        let pem = |label: &str, der: &[u8]| {
            let text = BASE64_STANDARD.encode(der);
            let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy);
            let lines = lines.collect::<Vec<_>>().join("\n");
            format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n")
        };
        // OpenSSL writes the name of the curve before the key.
        let named = pem(
            "EC PARAMETERS",
            &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7],
        );
        let private = named + &pem("EC PRIVATE KEY", secret.expect("a key").as_ref());
        let params = rcgen::CertificateParams::default();
        let certificate = params.self_signed(&pair).expect("a certificate").pem();
        let keys = Keys::read("ES256", private.as_bytes(), certificate.as_bytes());
        let keys = keys.expect("good keys");
        let signature = keys.sign(b"message").expect("a signature");
        assert!(keys.verify(b"message", &signature));
        let other = Keys::read("ES384", private.as_bytes(), b"").err();
        assert!(other.is_some_and(|reason| reason.starts_with("auth: invalid key: ")));
    }
}
