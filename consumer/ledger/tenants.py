"""The tenant that a key of `first_time` or a stored version remembers: the context value ``tenant``.

It is stored as a digest, which has a fixed size and fits a database of any encoding. Work without a tenant matches
every tenant, and so does a row without one.
"""

from __future__ import annotations

import hashlib
from typing import Final

from outbox.envelope.scope import ContextScope

TENANT: Final = "tenant"
NO_TENANT: Final = 0


def tenant_digest(tenant: str | None) -> int:
    """Return a signed 64-bit digest, or `NO_TENANT`. Never change it: stored rows would appear to be another's."""
    if not tenant:
        return NO_TENANT
    return int.from_bytes(hashlib.sha256(tenant.encode(errors="surrogatepass")).digest()[:8], signed=True)


def tenant_of_scope(scope: ContextScope) -> int:
    """Return the digest of the tenant in an event's scope."""
    return tenant_digest(dict(scope).get(TENANT))


def are_different_tenants(first: int | None, second: int | None) -> bool:
    """Return whether both digests are of a tenant, and not of the same one."""
    return bool(first and second) and first != second
