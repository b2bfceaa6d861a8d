"""Builds TLS contexts from the settings, both to validate the settings and to serve with them.

certificates.py        the context of the etcd port
peer_certificates.py   the contexts of key delivery
tls_context.py         what these contexts share
tls_policy.py          the permitted TLS versions and cipher suites
certificate_faults.py  explains why a certificate was rejected
pem_files.py           loads PEM files whose layout OpenSSL rejects
x509.py                reads certificates and revocation lists
"""
