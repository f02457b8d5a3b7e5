"""Authorization: decides which client may call which RPC, using the original server's model and policy files.

- `rpcs.py` lists the RPCs with their actions and resources.
- `files.py` reads the model and the policy, `matcher.py` compiles the model's expression, and `policy.py`
  decides requests. `idle_rules.py` finds rules that can never apply.
- `token_clients.py` identifies clients without certificates.
- `authorizer.py` checks each call before its handler runs, and `audit.py` logs the decisions.
- `recording.py` checks the subjects that a stream records besides those in a request.
- `access.py` is the service that starts and reloads all of this.

docs/reference/security.md explains why the files are not evaluated by Casbin itself.
"""

from liftbridge.broker.authz.audit import AuditLog
from liftbridge.broker.authz.authorizer import RpcAuthorizer, identity_of
from liftbridge.broker.authz.files import AuthzFileError
from liftbridge.broker.authz.policy import AuthorizationPolicy, load_policy
from liftbridge.broker.authz.token_clients import TokenAuthenticator

__all__ = [
    "AuditLog",
    "RpcAuthorizer",
    "AuthzFileError",
    "AuthorizationPolicy",
    "TokenAuthenticator",
    "identity_of",
    "load_policy",
]
