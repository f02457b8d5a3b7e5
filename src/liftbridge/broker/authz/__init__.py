"""Authorization: decides which client may call which RPC, using the model and policy files of the original
server.

`rpcs` has the RPCs with their actions and resources. `files` reads the model and the policy, `matcher`
compiles the expression of the model, and `policy` decides. `token_clients` identifies clients without
certificates. `authorizer` checks each call before its handler runs, and `audit` logs the decisions. `access`
starts them. docs/operations/security.md explains why the files are not evaluated by Casbin itself.
"""

from liftbridge.broker.authz.audit import Audit
from liftbridge.broker.authz.authorizer import Authorizer, identity_of
from liftbridge.broker.authz.files import AuthzFileError
from liftbridge.broker.authz.policy import Policy, load_policy
from liftbridge.broker.authz.token_clients import TokenClients

__all__ = [
    "Audit",
    "Authorizer",
    "AuthzFileError",
    "Policy",
    "TokenClients",
    "identity_of",
    "load_policy",
]
