"""The web console that `liftbridge console` serves, for inspecting and changing a cluster.

The console is a separate process and an ordinary client of the cluster, so it needs no support from the
servers. One task polls the cluster every few seconds, and all browsers share the result.

| module | contents |
|---|---|
| `serving` | the process: its socket, its certificate and the HTTP server |
| `app`, `responses` | the HTTP routes, request parameters and error responses |
| `guard`, `login` | access control: host names, cross-site requests, the URL's token, passwords |
| `poller`, `snapshot`, `history`, `changes` | polling the cluster, and the data kept from the polls |
| `findings` | the cluster's problems, with advice |
| `overview`, `streams`, `messages`, `groups`, `queues`, `events` | the JSON for each page |
| `tail`, `export` | live messages, and downloads of messages |
| `actions`, `plans` | the changes that users can make, and the plans that their dialogs show |
| `static` | the browser application; `static/vendor` has third-party libraries |

Invariants: user-supplied text is always data. It is sent as JSON, and the page inserts it only as text nodes.
Without `--allow-changes`, no request can change anything.
"""
