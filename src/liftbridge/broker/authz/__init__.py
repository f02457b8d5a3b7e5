"""Authorization: decides which client may call which RPC, from stored grants and from a Casbin policy file.

- `roles.py` lists the roles that each RPC needs, and `client_grants.py` finds the grant that covers a call.
- `rpcs.py` lists the actions that each RPC needs in a policy file. `files.py` reads that file and its model,
  `matcher.py` compiles the model's expression, and `policy.py` evaluates the rules. `idle_rules.py` finds
  rules that can never apply.
- `decisions.py` combines both into one decision, and `questions.py` explains it to operators.
- `token_clients.py` identifies clients without certificates.
- `authorizer.py` checks each call before its handler runs, and `audit.py` logs the decisions.
- `recording.py` checks the subjects that a stream records besides those in a request.
- `listings.py` limits the calls that name no stream to the streams of the client.
- `access.py` is the service that starts and reloads all of this.

The server has its own evaluator, because Casbin's Python port is slow and reports a mistake only when it
decides on a call. The evaluator differs from that port in two ways: `regexMatch` matches anywhere in the
name, and `keyMatch2` and `keyMatch3` always have to match the whole name.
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
