"""The HTTP server and the API of a node.

app             the ASGI application, which dispatches requests; start here
bodies          request bodies: receiving them, and parsing their JSON
peers           the HTTP requests that a node sends to other nodes
routing         the declaration of a route, and the table of all routes
routes          one module for each resource
server          the HTTP/1.1 server
auth            checks a request's token against its route
access_log      records who changed or read the log, and who was refused
refused_appends reports refused appends in the node's log and to `replog doctor`
local_client    a minimal client for nodes on this machine
availability    refuses reads on a node that has no log yet
limits          admission limits and deadlines (backpressure)
limit_warnings  names the tokens that use up a shared limit
responses       sends responses
problems        error responses (RFC 9457)
problem_types   the table of error types
api_schema      parameter definitions, shared with the OpenAPI document
query           decodes a query string for the route, `auth` and `access_log`
cursors         cursors such as `43-1f3a9c2b`, which name an entry and its log
cursor_advice   tells a reader whose cursor is refused where to continue
request_parser  parses request heads and chunked bodies

The directory `console` holds the web console's HTML, CSS and JavaScript. Its README lists them.
"""
