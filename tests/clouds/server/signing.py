"""Signs instance identities for the fake clouds: Google's JWT and Azure's PKCS #7 document."""
import base64
import datetime
import functools
import json
import os
import pathlib
import sys

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7

# The only root certificate that masters and machines trust in the tests.
ROOT_FILE = pathlib.Path(sys.prefix) / "root.pem"
# The keys of the authorities are fixed, because several servers share that file.
AUTHORITIES = {name: ec.derive_private_key(seed, ec.SECP256R1())
               for name, seed in (("root", 1001), ("intermediate", 1002))}


@functools.cache
def rsa_key(_owner):
    return rsa.generate_private_key(65537, 2048)


def certificate(subject, key, issuer, *extensions):
    name = lambda text: x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])
    builder = x509.CertificateBuilder(
        name(issuer), name(subject), key.public_key(), x509.random_serial_number(),
        datetime.datetime(2020, 1, 1), datetime.datetime(2120, 1, 1))
    for extension in x509.BasicConstraints(subject in AUTHORITIES, None), *extensions:
        builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints))
    return builder.sign(AUTHORITIES[issuer], hashes.SHA256())


def write_root():
    new = ROOT_FILE.with_suffix("." + os.urandom(8).hex())
    new.write_bytes(certificate("root", AUTHORITIES["root"], "root").public_bytes(Encoding.PEM))
    new.replace(ROOT_FILE)


def intermediate():
    return certificate("intermediate", AUTHORITIES["intermediate"], "root").public_bytes(Encoding.DER)


def attested_document(claims, domain, issuer_url, forged):
    """Like Azure's, it has neither signed attributes nor the intermediate certificate."""
    issuer = x509.AccessDescription(
        x509.AuthorityInformationAccessOID.CA_ISSUERS, x509.UniformResourceIdentifier(issuer_url))
    key, content = rsa_key("provider"), json.dumps(claims).encode()
    signer = certificate(domain, key, "intermediate", x509.SubjectAlternativeName([x509.DNSName(domain)]),
                         x509.AuthorityInformationAccess([issuer]))
    builder = pkcs7.PKCS7SignatureBuilder().set_data(content).add_signer(signer, key, hashes.SHA256())
    der = builder.sign(Encoding.DER, [pkcs7.PKCS7Options.NoAttributes, pkcs7.PKCS7Options.Binary])
    return base64.b64encode(der.replace(b'"plan"', b'"PLAN"') if forged else der).decode()


def base64url(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def key_set():
    modulus = rsa_key("provider").public_key().public_numbers().n.to_bytes(256, "big")
    return {"keys": [{"kid": "current", "kty": "RSA", "alg": "RS256", "n": base64url(modulus), "e": "AQAB"}]}


def jwt(claims, key_id, forged):
    header = {"alg": "RS256", "kid": key_id, "typ": "JWT"}
    signed = ".".join(base64url(json.dumps(part).encode()) for part in (header, claims))
    key = rsa_key("forger" if forged else "provider")
    return f"{signed}.{base64url(key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"
